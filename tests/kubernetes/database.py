"""A Postgres server that the pods can reach."""

import os
import subprocess
from pathlib import Path

from .container import NOBODY
from .network import GATEWAY, SUBNET
from .waiting import wait_until


def start_postgres(folder: Path, log: Path) -> str:
    """Returns the URL of an empty database. Call it once: the server keeps its port to the end."""
    programs = _programs()
    folder.mkdir()
    os.chown(folder, NOBODY, NOBODY)
    with log.open("w") as output:

        def start(program: str, *arguments: str) -> subprocess.Popen[bytes]:
            return subprocess.Popen(
                [programs / program, *arguments],
                user=NOBODY,  # Postgres refuses to run as root.
                group=NOBODY,
                env={},
                cwd=folder,
                stdout=output,
                stderr=output,
            )

        if (
            start("initdb", "--pgdata=data", "--username=sheep", "--auth=trust", "-EUTF8").wait()
            != 0
        ):
            raise RuntimeError(f"initdb has failed: see {log}")
        (folder / "data" / "pg_hba.conf").write_text(f"host all all {SUBNET} trust\n")
        start("postgres", "-D", "data", "-h", GATEWAY, "-k", "")
        url = f"postgres://sheep@{GATEWAY}/postgres"
        wait_until("Postgres is ready", 60, lambda: start("pg_isready", "-d", url).wait() == 0)
    return url


def _programs() -> Path:
    if chosen := os.environ.get("POSTGRES_BIN"):
        return Path(chosen)
    installed = sorted(Path("/usr/lib/postgresql").glob("*/bin"))
    if not installed:
        raise RuntimeError("Postgres is missing: install it, or set POSTGRES_BIN")
    return installed[-1]

"""A container: a process without privileges, in a root folder and a mount namespace of its own."""

import os
import shlex
import signal
import subprocess
import time
from dataclasses import dataclass
from pathlib import Path

from .network import PodNetwork

NOBODY = 65534
# The kubelet's limits for a termination message, and for the part of a log that stands in for it.
MESSAGE_BYTES = 4096
LOG_TAIL_BYTES = 2048

# Each image holds the same program. The value is the number of seconds after which it is killed.
IMAGES: dict[str, float | None] = {
    "sheep:1": None,
    "sheep:2": None,
    "sheep:crashes-at-once": 0,
    "sheep:crashes-after-30-s": 30,
}


@dataclass(frozen=True)
class Launch:
    program: Path
    image: str
    hostname: str
    environment: dict[str, str]
    # The file or folder outside, by its path in the container.
    mounts: dict[str, Path]
    fs_group: int | None


class Container:
    def __init__(self, launch: Launch, network: PodNetwork, root: Path, log: Path) -> None:
        self._log = log
        self._lifetime = IMAGES[launch.image]
        self._termination_log = root / "dev" / "termination-log"
        self._termination_log.parent.mkdir(parents=True)
        self._termination_log.touch()
        self._termination_log.chmod(0o666)
        environment = {
            "PATH": os.environ["PATH"],
            "HOSTNAME": launch.hostname,
            # The default is a hash of the program, which takes seconds in an unoptimised build.
            "HANDOVER_REVISION": launch.image.partition(":")[2],
            **{name: os.environ[name] for name in ("RUST_LOG",) if name in os.environ},
            **launch.environment,
        }
        with log.open("a") as output:
            self._process = subprocess.Popen(
                [*network.enter, "unshare", "--mount", "--uts", "sh", "-ec", _script(launch, root)],
                env=environment,
                stdout=output,
                stderr=output,
            )
        self.started = time.monotonic()

    def exit_code(self) -> int | None:
        """Returns None while the process runs. Also kills a faulty image when its time is up."""
        if self._lifetime is not None and time.monotonic() >= self.started + self._lifetime:
            self.kill()
        code = self._process.poll()
        return 128 - code if code is not None and code < 0 else code

    def terminate(self) -> None:
        self._process.send_signal(signal.SIGTERM)

    def kill(self) -> None:
        self._process.kill()
        self._process.wait()

    def termination_message(self, policy: str) -> str:
        message = self._termination_log.read_bytes()[-MESSAGE_BYTES:]
        if not message and policy == "FallbackToLogsOnError" and self.exit_code() != 0:
            message = self._log.read_bytes()[-LOG_TAIL_BYTES:]
        return message.decode(errors="replace")


def _script(launch: Launch, root: Path) -> str:
    """Prepares the root folder, and returns the commands that mount its parts and enter it."""
    (root / "etc").mkdir()
    (root / "etc" / "nsswitch.conf").write_text("hosts: dns\n")
    shared = ["/usr", "/lib", "/lib64", "/bin", "/proc", "/dev/null", "/dev/urandom"]
    mounts = {path: Path(path) for path in shared if Path(path).exists()}
    mounts |= {"/sheep": launch.program, **launch.mounts}
    commands = [["hostname", launch.hostname]]
    for path, source in mounts.items():
        target = root / path.lstrip("/")
        if source.is_dir():
            target.mkdir(parents=True)
        else:
            target.touch()
        commands.append(["mount", "--no-mtab", "--rbind", str(source), str(target)])
    user = [f"--userspec={NOBODY}:{NOBODY}", f"--groups={launch.fs_group or NOBODY}"]
    commands.append(["exec", "chroot", *user, str(root), "/sheep"])
    return "\n".join(shlex.join(command) for command in commands)

"""Runs the situations side by side. It needs root, and Kubernetes' programs on PATH."""

import argparse
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import time
import traceback
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from .control_plane import PROGRAMS, ControlPlane
from .network import create_bridge
from .pod import Site
from .service import Service
from .situations import SITUATIONS, Situation
from .waiting import CheckError

TOOLS = ("kubectl", "openssl", "ip", "unshare", "nsenter", "setpriv", "chroot", "hostname")
# Keeps a hung run from blocking its caller.
LIMIT_SECONDS = 3600


def main() -> int:
    by_name = {situation.__name__: situation for situation in SITUATIONS}
    parser = argparse.ArgumentParser(
        prog="python3 -m tests.kubernetes",
        description=__doc__,
        epilog="\n".join(f"{name:24}{it.__doc__}" for name, it in by_name.items()),
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("situations", nargs="*", help="all, unless some are named")
    parser.add_argument("--program", type=Path, required=True, help="a build of the example")
    parser.add_argument("--logs", type=Path, required=True, help="where a failed run keeps logs")
    parser.add_argument("--jobs", type=int, default=8, help="how many situations run at once")
    # Only the isolated process gets this option. Its `--logs` is the folder of this one run.
    parser.add_argument("--scratch", type=Path, help=argparse.SUPPRESS)
    options = parser.parse_intermixed_args()
    if unknown := [name for name in options.situations if name not in by_name]:
        parser.error(f"no situation is named {', '.join(unknown)}: see --help")
    if missing := [name for name in (*PROGRAMS, *TOOLS) if not shutil.which(name)]:
        parser.error(f"not on PATH: {', '.join(missing)}")
    if not options.program.is_file():
        parser.error(f"{options.program} does not exist")
    if os.geteuid() != 0:
        parser.error("only root can create the namespaces")
    if options.scratch is None:
        return run_isolated(options.logs)
    chosen = [by_name[name] for name in options.situations or by_name]
    return run_situations(chosen, options.program, options.scratch, options.logs, options.jobs)


def run_isolated(all_logs: Path) -> int:
    """Runs this command again, as the first process of new process, network and mount namespaces.

    However that process ends, the kernel then removes every server, pod, link and mount.
    """
    all_logs.mkdir(parents=True, exist_ok=True)
    logs = Path(tempfile.mkdtemp(prefix=time.strftime("%F-%H%M-"), dir=all_logs)).resolve()
    print(f"The logs are in {logs}, and are kept if the run fails.", flush=True)
    with tempfile.TemporaryDirectory() as scratch:
        isolated = subprocess.Popen(
            [
                *("setpriv", "--pdeathsig=KILL"),
                *("unshare", "--kill-child", "--pid", "--net", "--ipc", "--mount-proc"),
                *(sys.executable, "-B", "-m", str(__package__), *sys.argv[1:]),
                *(f"--scratch={scratch}", f"--logs={logs}"),
            ],
            stdin=subprocess.DEVNULL,
            start_new_session=True,
        )
        for stop in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGALRM):
            signal.signal(stop, lambda *_: isolated.kill())
        signal.alarm(LIMIT_SECONDS)
        code = isolated.wait()
    if code == 0:
        shutil.rmtree(logs)
    elif code < 0:
        print("The run was interrupted.")
    return 0 if code == 0 else 1


def run_situations(
    situations: list[Situation], program: Path, scratch: Path, logs: Path, jobs: int
) -> int:
    if os.getpid() != 1:
        sys.exit("--scratch is internal: with it, the test would change the host's network")
    os.umask(0o022)  # Containers and Postgres do not run as root.
    subprocess.run(["mount", "-n", "-t", "tmpfs", "-o", "mode=755", "none", scratch], check=True)
    # Postgres would leave its shared memory behind.
    subprocess.run(["mount", "-n", "-t", "tmpfs", "none", "/dev/shm"], check=True)
    # A copy, because a build may replace the program meanwhile.
    program = shutil.copyfile(program, scratch / "sheep")
    program.chmod(0o755)
    create_bridge()
    api = ControlPlane(scratch / "control-plane", logs)

    def run(situation: Situation) -> bool:
        name = situation.__name__
        site = Site(api, name.replace("_", "-"), program, scratch / name, logs / name)
        site.scratch.mkdir()
        site.logs.mkdir()
        began = time.monotonic()
        problems = play(situation, Service(site))
        lines = [f"{'FAILED' if problems else 'ok':8}{name:24}{time.monotonic() - began:4.0f} s"]
        if problems:
            lines += [*problems, f"logs: {site.logs}"]
        print("\n        ".join(lines), flush=True)
        return not problems

    with ThreadPoolExecutor(jobs) as pool:
        passed = list(pool.map(run, situations))
    print(f"{sum(passed)} of {len(passed)} situations passed", flush=True)
    return 0 if all(passed) else 1


def play(situation: Situation, service: Service) -> list[str]:
    """Returns what went wrong."""
    problems = []
    try:
        situation(service)
        service.verify()
    except CheckError as error:
        problems.append(str(error))
    except Exception:
        problems.append(traceback.format_exc())
    problems += service.problems()
    if problems:
        service.save_description()
    service.stop()
    return problems


if __name__ == "__main__":
    sys.exit(main())

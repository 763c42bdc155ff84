"""Runs a script in network, mount and PID namespaces of its own, with which its servers and mounts end."""

import os
import shutil
import signal
import subprocess
import sys
import tempfile
from collections.abc import Callable
from pathlib import Path

from .cluster import logs_in

# This variable tells the script that it is inside, and names its directory.
HOME_VARIABLE = "CAIRN_ISOLATED_HOME"
UNSHARE = ["setpriv", "--pdeathsig", "KILL", "unshare", "--net", "--pid", "--mount-proc", "--kill-child"]
# The shell stays as the first process, which has to reap detached servers.
INIT = ["sh", "-ec", 'ip link set lo up; "$@"; exit', "-"]
LOG_LINES_SHOWN = 5


def run_isolated(suite: Callable[[Path], None]) -> None:
    """Starts the script again in new namespaces, where this call runs `suite` with an empty directory.

    The directory is kept if the suite fails. This needs root.
    """
    if inside := os.environ.pop(HOME_VARIABLE, None):
        suite(Path(inside))
        return
    if os.geteuid() != 0:
        sys.exit(f"{sys.argv[0]} needs root")

    home = Path(tempfile.mkdtemp(prefix="cairn-suite-")).resolve()
    # Some programs run as other users.
    home.chmod(0o755)
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(f"terminated; the logs are in {home}"))
    command = [*UNSHARE, *INIT, sys.executable, "-Bu", *sys.argv]
    done = subprocess.run(command, env={**os.environ, HOME_VARIABLE: str(home)}, check=False)
    if done.returncode != 0:
        print_errors(home)
        sys.exit(f"failed; the cluster and the logs are in {home}")
    shutil.rmtree(home)


def print_errors(home: Path) -> None:
    """Prints the last errors of each log, since the directory may be gone when somebody looks."""
    for log in logs_in(home):
        lines = log.read_text(errors="replace").splitlines()
        errors = [line for line in lines if "ERROR" in line or " panicked at " in line]
        for line in errors[-LOG_LINES_SHOWN:]:
            print(f"{log.relative_to(home)}: {line}", file=sys.stderr)

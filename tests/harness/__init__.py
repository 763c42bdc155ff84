"""What the Python suites share: clusters, mounts, waits, namespaces and seeds. It needs only the standard library.

A script finds this package by appending the directory `tests` to `sys.path`, and pytest by its `pythonpath`.
"""

from .cluster import Cluster
from .gateway import Gateway, Key
from .mount import Mount
from .namespaces import run_isolated
from .processes import CAIRN
from .seeds import Rounds, Runner, Verdict, Violation, require
from .waiting import PATIENCE, TimedOut, until

__all__ = ["CAIRN", "PATIENCE", "Cluster", "Gateway", "Key", "Mount", "TimedOut", "run_isolated", "until"]
__all__ += ["Rounds", "Runner", "Verdict", "Violation", "require"]

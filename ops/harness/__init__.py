"""What the Python suites share: clusters, mounts, waiting and namespaces. It needs only the standard library.

A script finds this package by appending the directory `ops` to `sys.path`, and pytest by its `pythonpath`.
"""

from .cluster import Cluster
from .gateway import Gateway, Key
from .mount import Mount
from .namespaces import run_isolated
from .processes import CAIRN
from .waiting import PATIENCE, TimedOut, until

__all__ = ["CAIRN", "PATIENCE", "Cluster", "Gateway", "Key", "Mount", "TimedOut", "run_isolated", "until"]

"""One client for each process and cluster, which all threads share."""

import atexit
import os

from cairnfs._native import Cluster

_clients: dict[tuple[int, str, float | None], Cluster] = {}


def find_cluster(named: str | os.PathLike[str] | None) -> str:
    """The cluster that the `cairn` command would use, in a form that a change of directory does not affect."""
    cluster = os.fspath(named or os.environ.get("CAIRN_CLUSTER") or "./cairn-data")
    return os.path.abspath(cluster) if os.path.exists(cluster) else cluster


def client_of(cluster: str, timeout: float | None) -> Cluster:
    """Connects at the first call in each process: a forked child cannot use the client of its parent."""
    key = (os.getpid(), cluster, timeout)
    # Without a lock, which a fork could copy while it is taken. If two threads connect, the first one wins.
    return _clients.get(key) or _clients.setdefault(key, Cluster(cluster, timeout))


@atexit.register
def _close_all() -> None:
    """Lets the clients delete the data of discarded files, which would otherwise stay for an hour."""
    for key in list(_clients):
        if key[0] == os.getpid():
            _clients.pop(key).close_if_unused()

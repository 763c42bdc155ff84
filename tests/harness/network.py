"""A second network namespace, which stands for a machine that can be cut off. This needs `nft`."""

import copy
import re
import subprocess
from collections.abc import Iterable, Iterator
from contextlib import contextmanager

from .cluster import Cluster
from .mount import Mount


class FarMachine:
    """Make it inside `run_isolated`, and then start the servers with `--bind` and `SERVERS_ADDRESS`."""

    SERVERS_ADDRESS = "10.9.0.1"
    ADDRESS = "10.9.0.2"

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        namespace = cluster.home / "far.net"
        namespace.touch()
        subprocess.run(["unshare", f"--net={namespace}", "true"], check=True)
        self._enter = ["nsenter", f"--net={namespace}"]

        pair = ["near", "type", "veth", "peer", "name", "far", "netns", str(namespace)]
        subprocess.run(["ip", "link", "add", *pair], check=True)
        for enter, link, address in [([], "near", self.SERVERS_ADDRESS), (self._enter, "far", self.ADDRESS)]:
            commands = f"address add {address}/24 dev {link}\nlink set {link} up\nlink set lo up\n"
            subprocess.run([*enter, "ip", "-batch", "-"], input=commands, text=True, check=True)

    def mount(self, name: str, *options: str) -> Mount:
        """Like `Cluster.mount_detached`. Programs outside the namespace can use the mount."""
        inside = copy.copy(self._cluster)
        inside.program = [*self._enter, *inside.program]
        return inside.mount_detached(name, "--no-local-reads", *options)

    @contextmanager
    def cut_off(self, servers: Iterable[str], *, drops_replies: bool = False) -> Iterator[None]:
        """Drops the packets to servers such as `m1` and `cs2`, or else those that come from them."""
        ports = ", ".join(ports_of({pid for server in servers for pid in self._cluster.pids_of(server)}))
        # The receiver drops them, since the sender's TCP would learn of it otherwise.
        nft = [*self._enter, "nft"] if drops_replies else ["nft"]
        packets = "tcp sport" if drops_replies else f"ip saddr {self.ADDRESS} tcp dport"
        chain = f"type filter hook input priority 0; {packets} {{ {ports} }} drop;"
        subprocess.run([*nft, f"table ip outage {{ chain packets {{ {chain} }}; }}"], check=True)
        try:
            yield
        finally:
            subprocess.run([*nft, "delete table ip outage"], check=True)


def ports_of(pids: set[int]) -> set[str]:
    """The TCP ports on which these processes listen."""
    listeners = re.findall(r":(\d+) .*pid=(\d+)", subprocess.check_output(["ss", "-Hltnp"], text=True))
    return {port for port, pid in listeners if int(pid) in pids}

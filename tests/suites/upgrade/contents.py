"""The data that rests between the steps of an upgrade: coded files, snapshots, a quota and the trash."""

import os
import random
import tomllib

from harness import until

from deployment import CHUNKSERVERS, POLL_SECONDS, Deployment

# Chunks below 1 MiB are not coded.
CODED_BYTES = 1_500_001
# A write of this size goes to a store's log.
SOLE_COPY_BYTES = 9000


class Contents:
    def __init__(self, cluster: Deployment, seed: int) -> None:
        self._cluster = cluster
        self._rng = random.Random(seed)
        # The bytes that each path in the cluster must have.
        self._files: dict[str, bytes] = {}
        self._coded: list[str] = []

    def create(self) -> None:
        cluster = self._cluster
        cluster.run("mkdir", "/busy", "/coded", *(f"/{server}" for server in CHUNKSERVERS))
        cluster.run("admin", "quota", "/busy", "--bytes", "2GiB", "--entries", "100000")
        cluster.run("admin", "policy", "/coded", "--erasure", "2+2", "--after", "0")
        for server in CHUNKSERVERS:
            rack = tomllib.loads((cluster.dir / server / "config.toml").read_text())["rack"]
            cluster.run("admin", "policy", f"/{server}", "--replication", "1", "--label", rack)

        self._put("/trashed", 100)
        cluster.run("rm", "/trashed")

    def _put(self, path: str, length: int) -> None:
        self._files[path] = self._rng.randbytes(length)
        self._cluster.run("put", "-", path, data=self._files[path])

    def change(self) -> None:
        """Has a new file coded, takes snapshots, and truncates all coded files."""
        cluster = self._cluster
        name = f"round{len(self._coded)}"
        self._put(f"/coded/{name}", CODED_BYTES)
        self._coded.append(name)

        def is_coded() -> bool:
            return any(chunk.get("code") for chunk in cluster.json("admin", "chunks", f"/coded/{name}"))

        until("the new file is coded", is_coded, every=POLL_SECONDS)
        cluster.run("snapshot", "create", "/coded", name)
        cluster.run("snapshot", "create", "/busy", name)

        for file in self._coded:
            data = self._files[f"/coded/{file}"]
            length = len(data) - self._rng.randrange(1, 100_000)
            os.truncate(cluster.upgraded.point / "coded" / file, length)
            self._files[f"/coded/.snapshot/{name}/{file}"] = data
            self._files[f"/coded/{file}"] = data[:length]

    def add_sole_copy(self, server: str) -> str:
        """Writes a file that only this chunkserver has, so that no repair can hide its loss."""
        path = f"/{server}/{len(self._files)}"
        self._put(path, SOLE_COPY_BYTES)
        return path

    def check_file(self, path: str) -> None:
        """Reads by a command, which has no cache."""
        assert self._cluster.run("cat", path) == self._files[path], f"{path} differs"

    def check(self) -> None:
        cluster = self._cluster
        assert b"/busy" in cluster.run("admin", "quota"), "the quota is gone"

        cluster.run("undelete", "/trashed")
        self.check_file("/trashed")
        cluster.run("rm", "/trashed")

        for mount in [cluster.upgraded, cluster.bystander]:
            for path in self._files.keys() - {"/trashed"}:
                file = mount.point / path.lstrip("/")
                assert file.read_bytes() == self._files[path], f"{file} differs"

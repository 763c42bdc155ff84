#!/usr/bin/env python3
"""Upgrades a cluster of the last release under load, as docs/upgrade.md describes it.

1. All servers, a gateway and a mount get the new build, while `rules` keeps the way back.
2. They return to the old build, which must read the new one's Raft log, Raft snapshots, store logs and checkpoints.
3. They are upgraded for good while leaders are killed. At last, all masters are killed at once.

No program may get an error, no lock or acknowledged byte may be lost, and the masters must stay equal.
CAIRN names the new binary, and only that gets CAIRN_MUTANT. The seed fixes the data and the order of restarts.
This needs root.
"""

import os
import random
import sys
import time
from collections.abc import Callable
from pathlib import Path
from signal import SIGKILL, SIGTERM, Signals

sys.path.append(str(Path(__file__).resolve().parents[2]))

from harness import CAIRN, Runner, until

from contents import Contents
from deployment import CHUNKSERVERS, GATEWAY_ADDRESS, MASTERS, POLL_SECONDS, Build, Deployment
from loads import Contender, Journal, Objects, Renames, Transactions

# No setting makes a master write a Raft snapshot before its log has 64 MiB. Attributes fill that fastest.
ATTRIBUTE_BYTES = 32_000
ATTRIBUTES_PER_LOOK = 64
FILL_BYTES_MAX = 256 << 20
SECTOR_BYTES = 4096
OLD_COMMANDS = [
    "admin status",
    "admin servers",
    "admin quota",
    "admin locks",
    "admin backup backup-after",
    "ls -l /coded",
    "df /busy",
    "undelete",
    "snapshot list",
    "put - /busy/original",
    "cp /busy/original /busy/copy",
    "rm /busy/original",
]


class Upgrade:
    def __init__(self, home: Path, old_binary: Path, seed: int) -> None:
        self.began = time.monotonic()
        self.seed = seed
        self.rng = random.Random(seed)
        self.old = Build.copied(old_binary, home, "old")
        self.new = Build.copied(CAIRN, home, "new", os.environ.pop("CAIRN_MUTANT", None))
        self.cluster = Deployment(home, self.old)
        self.contents = Contents(self.cluster, seed)

    def run(self) -> None:
        self.begin_with_old_build()
        self.upgrade_with_way_back()
        self.return_to_old_build()
        self.upgrade_for_good()
        self.kill_all_masters()
        steps = sum(load.steps for load in self.loads)
        print(f"all is well from rules {self.old_rules} to {self.new_rules}, after {steps} steps of programs")

    def say(self, step: str) -> None:
        print(f"[{time.monotonic() - self.began:3.0f} s] {step}")

    def begin_with_old_build(self) -> None:
        cluster = self.cluster
        self.say("a cluster of the old build starts")
        cluster.create()
        self.old_rules = max(cluster.of_masters("rules").values())
        cluster.wait_for_status("rules", self.old_rules)
        self.contents.create()
        cluster.mount_both()
        cluster.replace_gateway()

        journal = Journal(self.seed)
        self.objects = Objects(self.seed, f"http://{GATEWAY_ADDRESS}", cluster.key)
        self.contender = Contender(self.seed, journal)
        # The contender starts after the journal, and stops before it.
        self.loads = [Transactions(self.seed), Renames(self.seed), self.objects, journal, self.contender]
        self.start_loads()
        self.contents.change()

        # Masters stagger their snapshots. So the others are then close to theirs, which the new build writes.
        self.say("an old master writes a Raft snapshot")
        self.fill_raft_log(lambda snapshots: any(snapshots.values()))

    def upgrade_with_way_back(self) -> None:
        cluster = self.cluster
        cluster.run("admin", "backup", "backup-before")
        self.held_config = cluster.dir / self.rng.choice(MASTERS) / "config.toml"
        self.free_config = self.held_config.read_text()
        self.held_config.write_text(f"rules = {self.old_rules}\n{self.free_config}")

        cluster.install(self.new)
        self.replace_masters()
        self.new_rules = max(cluster.of_masters("rules").values())
        assert self.new_rules >= self.old_rules, "the new binary is older than the old one"
        self.replace_chunkservers()
        self.upgrade_clients()
        self.contents.change()

        self.say("new masters write Raft snapshots")
        changed_at = max(cluster.of_masters("applied").values())
        self.fill_raft_log(lambda snapshots: all(snapshots.values()) and max(snapshots.values()) > changed_at)
        # These steps are only in the log behind the snapshots.
        self.wait_for_loads()
        self.check(self.old_rules)

    def return_to_old_build(self) -> None:
        cluster = self.cluster
        self.say("the clients get the old build")
        cluster.install(self.old)
        cluster.upgraded.unmount()
        cluster.bystander.unmount()
        cluster.mount_both()
        cluster.replace_gateway()
        self.start_loads()
        self.replace_chunkservers()

        snapshots = cluster.of_masters("snapshot")
        for master, applied in cluster.of_masters("applied").items():
            assert applied > snapshots[master], f"{master} would have no log to replay"
        self.replace_masters()
        assert cluster.of_masters("snapshot") == snapshots, "the old masters use other Raft snapshots"
        self.check(self.old_rules)

    def upgrade_for_good(self) -> None:
        cluster = self.cluster
        self.start_loads()
        self.held_config.write_text(self.free_config)
        cluster.install(self.new)
        self.replace_masters()

        self.say(f"leaders are killed while rules {self.new_rules} take effect")
        cluster.replace_master(cluster.leader(), SIGKILL)
        cluster.wait_for_status("rules", self.new_rules)
        cluster.replace_master(cluster.leader(), SIGKILL)
        self.wait_for_loads()

        self.say("old commands use the new masters")
        cluster.wait_for_stores()
        cluster.wait_until_healthy()
        cluster.install(self.old)
        for command in OLD_COMMANDS:
            cluster.run(*command.split(), data=b"the input of put")

        cluster.install(self.new)
        self.replace_chunkservers()
        self.upgrade_clients()
        self.contents.change()
        self.check(self.new_rules)

    def kill_all_masters(self) -> None:
        cluster = self.cluster
        self.say("all masters are killed")
        before = self.tree_of(cluster.leader())
        for master in MASTERS:
            cluster.end(master, SIGKILL)
        for master in MASTERS:
            cluster.launch(master)
        cluster.wait_for_masters()

        for master in MASTERS:
            assert self.tree_of(master) == before, f"{master} has another tree than before"
        cluster.wait_for_stores()
        self.start_loads()
        self.check(self.new_rules)

    def tree_of(self, master: str) -> list[bytes]:
        """Makes this master the leader, and lists what it has."""
        cluster = self.cluster
        if cluster.leader() != master:
            cluster.run("admin", "master", "transfer", master.removeprefix("m"))
        until(f"{master} leads", lambda: cluster.leader() == master, every=POLL_SECONDS)
        commands = ["tree /", "ls -l /busy", "ls -l /busy/published", "ls -l /coded", "snapshot list"]
        return [cluster.run(*command.split()) for command in commands]

    def replace_masters(self) -> None:
        self.say(f"the masters get the {self.cluster.build.name} build")
        for master in self.rng.sample(MASTERS, len(MASTERS)):
            self.wait_for_loads()
            self.cluster.replace_master(master)

    def replace_chunkservers(self) -> None:
        """Half of them leave their last write in a checkpoint, and the others in their log."""
        self.say(f"the chunkservers get the {self.cluster.build.name} build")
        for number, server in enumerate(self.rng.sample(CHUNKSERVERS, len(CHUNKSERVERS))):
            self.wait_for_loads()
            self.replace_chunkserver(server, SIGKILL if number % 2 else SIGTERM)

    def replace_chunkserver(self, server: str, how: Signals) -> None:
        cluster = self.cluster
        before = self.checkpoints_of(server)
        path = self.contents.add_sole_copy(server)
        cluster.end(server, how)
        if how == SIGTERM:
            assert self.checkpoints_of(server) != before, f"{server} has written no checkpoint"
            self.invalidate_older_checkpoint(server)

        cluster.launch(server)
        # The masters may not have noticed the restart, so only this read shows that the store is back.
        self.contents.check_file(path)
        cluster.wait_for_stores()
        cluster.check_build(server)

    def checkpoints_of(self, server: str) -> dict[Path, bytes]:
        return {file: file.read_bytes() for file in (self.cluster.dir / server).glob("**/checkpoint/*")}

    def invalidate_older_checkpoint(self, server: str) -> None:
        """A store that cannot read its last checkpoint would silently use the other file.

        So that file loses its beginning, as it can in a crash at the start of the next checkpoint.
        """
        older = min(self.checkpoints_of(server), key=lambda file: file.stat().st_mtime_ns)
        with older.open("r+b") as file:
            file.write(bytes(len(file.read(SECTOR_BYTES))))

    def upgrade_clients(self) -> None:
        self.say("a mount and the gateway get the new build")
        self.cluster.restart_mount()
        with self.objects.gateway_lock:
            self.cluster.replace_gateway()
        self.wait_for_loads()

    def fill_raft_log(self, is_enough: Callable[[dict[str, int]], bool]) -> None:
        """`is_enough` gets the index of each master's Raft snapshot, which is 0 if it has none."""
        file = self.cluster.upgraded.point / "ballast"
        file.touch()
        for _ in range(FILL_BYTES_MAX // ATTRIBUTE_BYTES // ATTRIBUTES_PER_LOOK):
            if is_enough(self.cluster.of_masters("snapshot")):
                return
            for _ in range(ATTRIBUTES_PER_LOOK):
                os.setxattr(file, "user.ballast", os.urandom(ATTRIBUTE_BYTES))
        raise AssertionError(f"the masters lack Raft snapshots after {FILL_BYTES_MAX} bytes of log")

    def start_loads(self) -> None:
        for load in self.loads:
            mount = self.cluster.bystander if load is self.contender else self.cluster.upgraded
            load.start(mount.point / "busy")

    def wait_for_loads(self) -> None:
        """Returns when each load has taken a whole step with the present processes."""
        in_progress = {load: load.steps + 1 for load in self.loads}
        for load, steps in in_progress.items():
            load.wait_beyond(steps)

    def check(self, rules: int) -> None:
        """Stops the loads, and compares everything with what was acknowledged."""
        cluster = self.cluster
        self.say("all data is compared")
        self.wait_for_loads()
        for load in reversed(self.loads):
            load.stop()
        for load in self.loads:
            load.check(cluster.upgraded.point / "busy")
            load.check(cluster.bystander.point / "busy")
        self.contents.check()
        self.old.check_process("the mount that is not upgraded", cluster.bystander.worker())

        cluster.run("admin", "audit")
        cluster.wait_for_masters()
        status = cluster.status()
        assert status["rules"] == rules, f"rules {status['rules']} are in effect, not {rules}"
        assert status["digests_agree"], "the masters differ"
        for master in MASTERS:
            log = (cluster.dir / master / "log.txt").read_bytes()
            assert b"MASTERS_DIFFER" not in log, f"{master} has seen the masters differ"
        assert not cluster.panics(), cluster.panics()


def main() -> None:
    runner = Runner(__doc__)
    runner.add_argument("old", type=Path, metavar="OLD_BINARY")
    runner.run(lambda home, args: Upgrade(home, args.old, args.seed).run())


if __name__ == "__main__":
    main()

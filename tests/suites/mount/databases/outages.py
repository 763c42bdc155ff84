#!/usr/bin/env python3
"""Takes the cluster away from a mount while PostgreSQL, SQLite and qemu-nbd write to it.

  masters  all masters are killed, and started again
  link     the mount loses all packets. The cluster stays healthy, fences the mount and releases its locks

No program may get an error, and each must go on afterwards. A second mount must then be refused their locks,
and must find all that was acknowledged. SQLite has three databases: one is in a transaction with unsynced
writes throughout the outage, one has `locking_mode=exclusive`, and one has a write-ahead log.

CAIRN names the binary. This needs root, and Debian's packages nftables, postgresql, qemu-utils and sqlite3.
"""

import argparse
import signal
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[3]))

from harness import PATIENCE, Cluster, TimedOut, Violation, require, run_isolated, until
from harness.cluster import SIZES
from harness.network import FarMachine
from loads import Load, Places, PostgresLoad, QemuLoad, SqliteLoad

KINDS = ["masters", "link"]
MASTERS, STORES = ["m1", "m2", "m3"], ["cs1", "cs2", "cs3"]
LOCK_LEASE_SECONDS = 15
# The first step that ends after an outage may have got its answer before, so progress takes more.
PROGRESS_STEPS = 3


class Drill:
    def __init__(self, cluster: Cluster) -> None:
        self._cluster, self._far = cluster, FarMachine(cluster)
        cluster.start_servers("--bind", FarMachine.SERVERS_ADDRESS, "--masters", str(len(MASTERS)), *SIZES)
        mount = self._far.mount("far", "--allow-other")
        other = cluster.mount_detached("other", "--allow-other")
        mount.point.chmod(0o755)

        places = Places(mount.point, other.point, cluster.home)
        self._transaction = SqliteLoad(places, "sqlite-transaction", "journal_mode=delete")
        self._loads: list[Load] = [
            PostgresLoad(places),
            self._transaction,
            SqliteLoad(places, "sqlite-exclusive", "locking_mode=exclusive"),
            SqliteLoad(places, "sqlite-wal", "journal_mode=wal"),
            QemuLoad(places),
        ]
        self._locked_files = {f"/{load.locked_file}" for load in self._loads if load.locked_file}

    def run(self, kinds: list[str], seconds: float) -> None:
        self._with_each(Load.start)
        self._wait_for_progress()
        for kind in kinds:
            self._survive(kind, seconds)

        self._with_each(Load.stop)
        self._with_each(lambda load: load.check_data())
        for load in self._loads:
            print(f"{load.name}: the second mount finds all {load.ledger.commits} commits")

    def _survive(self, kind: str, seconds: float) -> None:
        self._transaction.delays_commit = True
        until("writes of an open transaction", self._transaction.has_uncommitted_writes)
        require(self._locked_files <= self._claimed_files(), "the masters do not list all locks")

        with self._without_masters() if kind == "masters" else self._without_link():
            print(f"{kind}: the outage begins")
            begin = time.monotonic()
            self._wait_out(seconds)
            if kind == "link" and seconds > LOCK_LEASE_SECONDS:
                until("the release of the locks", lambda: not self._claimed_files(), every=0.5)
                self._cluster.wait_until_healthy()
                print(f"{kind}: the cluster is healthy, and has released the locks")
        end = time.monotonic()
        print(f"{kind}: the outage ends after {end - begin:.0f} s")

        self._wait_for_progress()
        print(f"{kind}: all programs go on after {time.monotonic() - end:.1f} s")

        # If the second mount asked before the first one has its locks back, it would rightly get them.
        until("the return of the locks", lambda: self._locked_files <= self._claimed_files(), every=0.5)
        self._with_each(lambda load: load.check_refusal())
        print(f"{kind}: the second mount is refused the locks")

        self._transaction.delays_commit = False
        self._wait_for_progress()

    @contextmanager
    def _without_masters(self) -> Iterator[None]:
        for master in MASTERS:
            self._cluster.signal(master, signal.SIGKILL)
        yield
        for master in MASTERS:
            self._cluster.restart(master)

    @contextmanager
    def _without_link(self) -> Iterator[None]:
        with self._far.cut_off(MASTERS + STORES), self._far.cut_off(MASTERS + STORES, drops_replies=True):
            yield

    def _wait_out(self, seconds: float) -> None:
        """Once the lease has ended, nothing may be committed under a lock."""
        leased = min(seconds, LOCK_LEASE_SECONDS + 1)
        time.sleep(leased)
        commits = {load: load.ledger.commits for load in self._loads}
        time.sleep(seconds - leased)
        for load in self._loads:
            if load.locked_file and load.ledger.commits > commits[load]:
                load.fault = "it commits without a lease"

    def _claimed_files(self) -> set[str]:
        return {lock["path"] for lock in self._cluster.json("admin", "locks")}

    def _wait_for_progress(self) -> None:
        goals = {load: load.steps + PROGRESS_STEPS for load in self._loads}
        with suppress(TimedOut):
            until("progress", lambda: all(load.fault or load.steps >= goal for load, goal in goals.items()))
        self._with_each(lambda load: require(load.steps >= goals[load], f"it stands still for {PATIENCE} s"))

    def _with_each(self, action: Callable[[Load], None]) -> None:
        """Ends the run if a load has a fault, but only after the others have shown theirs."""
        for load in self._loads:
            try:
                if not load.fault:
                    action(load)
            except Violation as violation:
                load.fault = str(violation)
        if failed := [load for load in self._loads if load.fault]:
            sys.exit("\n".join(f"{load.name}, after {load.steps} steps: {load.fault}" for load in failed))


def run(home: Path, args: argparse.Namespace) -> None:
    cluster = Cluster(home, command_seconds_max=2 * PATIENCE)
    try:
        Drill(cluster).run([args.only] if args.only else KINDS, args.seconds)
    finally:
        # A program whose call waits cannot end before its mount.
        for mount in cluster.mounts:
            mount.kill()
    cluster.stop()
    require(not cluster.panics(), "a server or a mount has panicked")
    print("all is well")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--seconds", type=float, default=LOCK_LEASE_SECONDS + 5, help="of each outage (20)")
    parser.add_argument("--only", choices=KINDS, help="cause only this outage, and not one after the other")
    args = parser.parse_args()
    run_isolated(lambda home: run(home, args))


if __name__ == "__main__":
    main()

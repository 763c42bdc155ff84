#!/usr/bin/env python3
"""Kills the worker of a mount again and again while PostgreSQL and SQLite use it.

Transactions may fail, and programs then connect again. But each commit that a database has confirmed as durable must be
there, no database may be damaged, and each must go on working. SQLite runs in the journal modes delete, truncate,
persist and wal. The modes memory and off are left out, since SQLite promises nothing for them.

CAIRN names the binary. This needs root, and Debian's package postgresql.
"""

import argparse
import random
import sys
import time
from collections.abc import Callable
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[3]))

from harness import Cluster, Runner, Violation
from ledger import Database
from postgres import Postgres
from sqlite import MODES, Sqlite

NAMES = ["postgresql", *(mode.name for mode in MODES)]
# Later commits can overwrite damage, so the databases are checked after this many crashes, and not only at the end.
CHECKED_AFTER = 5


class Drill:
    def __init__(self, cluster: Cluster, args: argparse.Namespace) -> None:
        self.cluster, self.args, self.rng = cluster, args, random.Random(args.seed)
        self.databases: list[Database] = []
        self.faults: dict[str, str] = {}
        self.crashes = 0

    def with_each(self, action: Callable[[Database], None]) -> None:
        """A database with a fault takes no further part."""
        for database in self.databases:
            if database.name not in self.faults:
                try:
                    action(database)
                except Violation as violation:
                    self.faults[database.name] = str(violation)
                    print(f"wrong after {self.crashes} crashes: {violation}", flush=True)
                    database.kill()

    def run(self) -> None:
        cluster, rng = self.cluster, self.rng
        sizes = ["--masters", "1", "--chunkservers", str(self.args.chunkservers), "--segment-bytes", "64MiB"]
        cluster.start(sizes=[*sizes, "--log-segment-bytes", "16MiB"])
        mount = cluster.mount("--allow-other", *["--strict"] * self.args.strict)
        other = cluster.mount()
        mount.point.chmod(0o755)
        every: list[Database] = [Sqlite(mode, mount.point, other.point, random.Random(rng.random())) for mode in MODES]
        every.append(Postgres(mount.point, cluster.home, random.Random(rng.random())))
        self.databases = [database for database in every if database.name in self.args.only]
        self.with_each(lambda database: database.start())
        self.with_each(lambda database: database.work())
        while self.crashes < self.args.crashes and len(self.faults) < len(self.databases):
            # Some crashes meet transactions, and the others idle connections with data that is not synced.
            if rng.random() < 0.6:
                # Only the last databases are still in their commits when the crash comes.
                rng.shuffle(self.databases)
                self.with_each(lambda database: database.disturb())
                time.sleep(rng.uniform(0, 0.03))
            mount.crash_worker()
            self.crashes += 1
            self.with_each(lambda database: database.work())
            if self.crashes % CHECKED_AFTER == 0 or self.crashes == self.args.crashes:
                self.with_each(lambda database: database.check())
                self.with_each(lambda database: database.work())

    def end(self) -> None:
        try:
            for database in self.databases:
                database.kill()
        finally:
            for mount in self.cluster.mounts:
                mount.kill()
            self.cluster.stop()


def run(home: Path, args: argparse.Namespace) -> None:
    drill = Drill(Cluster(home), args)
    try:
        drill.run()
    finally:
        drill.end()
    for database in sorted(drill.databases, key=lambda database: database.name):
        print(f"{database.name}: {database.ledger.commits} commits, {database.ledger.errors} errors")
    if drill.faults:
        print(f"wrong: {', '.join(drill.faults)}")
        sys.exit(1)
    print(f"all is well after {drill.crashes} crashes")


def main() -> None:
    runner = Runner(__doc__)
    runner.add_argument("crashes", type=int)
    runner.add_argument("--only", nargs="+", choices=NAMES, default=NAMES, metavar="NAME", help=", ".join(NAMES))
    runner.add_argument("--strict", action="store_true", help="mount with this option")
    runner.add_argument("--chunkservers", type=int, default=1)
    runner.run(run)


if __name__ == "__main__":
    main()

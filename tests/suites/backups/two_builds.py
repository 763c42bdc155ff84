#!/usr/bin/env python3
"""Runs streams and mirrors between a cluster of the last release and one of the new build, in both directions.

Over a stand-in for ssh, each cluster has the commands of its own build, so `cairn mirror` meets the other build's
`mirror serve`. Then each build alone works with both clusters. CAIRN names the new binary. This needs root.
"""

import argparse
import itertools
import random
import sys
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[2]))

from harness import CAIRN, Runner, Violation, require

from mirrors import Mirror
from sites import Side, Site
from streams import joined, passes_check, receive, scratch, send_chain
from trees import MIB
from verdicts import Record


def exchange_streams(mirror: Mirror) -> None:
    chain = send_chain(mirror, 3)
    with scratch(mirror.copy) as target:
        require(passes_check(target, joined(chain)), "--check refuses a good chain")
        receive(target, chain)


def lose_and_regain(mirror: Mirror) -> None:
    mirror.change()
    mirror.cut(mirror.stall())
    mirror.round()
    mirror.verify()

    # The source is lost during a transfer, and returns as the copy.
    mirror.change()
    mirror.cut(mirror.stall())
    mirror.promote()
    mirror.diverge(mirror.copy)
    mirror.refused_round("after a promotion")
    mirror.reverse()
    kept = mirror.copy.snapshots("diverged-")
    require(mirror.record.named >= set(kept), "no command has named a `diverged`", kept)

    # The sides take their first roles again.
    mirror.promote()
    mirror.exchange()
    mirror.change()
    mirror.round()
    mirror.verify()
    for side, role in [(mirror.source, "source"), (mirror.copy, "copy")]:
        require(side.status()["role"] == role, "`mirror status` is wrong")
        side.run("mirror", "end", side.path)


def run(home: Path, args: argparse.Namespace) -> None:
    record = Record()
    old, new = Site(home, "old", args.released.resolve(), record), Site(home, "new", CAIRN, record)
    ways = [("pull", None), ("push", None), ("direct", old), ("direct", new)]
    for number, ((way, only), sites) in enumerate(itertools.product(ways, [(old, new), (new, old)])):
        name = f"{sites[0].name} to {sites[1].name}, {way}" + (f" by the {only.name} command" if only else "")
        print(name)
        record.begin(name)
        source, copy = (Side(site, f"/home{number}", (only or site).build) for site in sites)
        try:
            mirror = Mirror(source, copy, random.Random(f"{args.seed} {number}"), [way])
            lose_and_regain(mirror)
            # Streams need no link, so this would only repeat those of `pull`.
            if way != "push":
                mirror.changes.add(source.top, 2 * MIB)
                exchange_streams(mirror)
        except Violation as violation:
            record.report(violation.kind, violation.details)
    old.close()
    new.close()
    record.conclude()


def main() -> None:
    runner = Runner(__doc__)
    runner.add_argument("released", type=Path, help="the binary of the last release")
    runner.run(run)


if __name__ == "__main__":
    main()

#!/usr/bin/env python3
"""Runs random rounds of a mirror and of backups between two small clusters, and checks through their mounts:

1. Each command that exits with 0 has done what it printed.
2. What only one side had is still there, or in a snapshot that a command has named and `mirror status` lists.
3. After each trouble, the manual's remedy gets the mirror going again.

The first rounds have each kind once, and later ones are drawn by weight. A seed fixes the random choices, but not
the timing. CAIRN names the binary. This needs root.
"""

import argparse
import random
import sys
import time
import traceback
from collections import Counter
from collections.abc import Callable
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[2]))

from harness import CAIRN, Runner, Violation

import streams
import troubles
from mirrors import Mirror
from sites import Side, Site
from verdicts import Record

# The kinds of rounds, and how many of 1,000 they are.
KINDS: dict[str, tuple[Callable[[Mirror], None], int]] = {
    "ordinary": (troubles.ordinary, 730),
    "cut": (troubles.cut, 25),
    "kill": (troubles.kill, 25),
    "skip": (troubles.skip, 15),
    "delete-in-transfer": (troubles.delete_during_transfer, 35),
    "delete-in-send": (streams.delete_during_send, 15),
    "chain": (streams.restore_chain, 15),
    "receive-again": (streams.receive_again, 15),
    "rollback": (troubles.roll_back, 35),
    "write-to-copy": (troubles.write_to_copy, 15),
    "end": (troubles.end, 15),
    "switch": (troubles.switch_over, 30),
    "full-quota": (troubles.fill_quota, 15),
    "full-store": (troubles.fill_store, 4),
    "restore-source": (troubles.restore_source, 7),
    "restore-copy": (troubles.restore_copy, 4),
}
ROUNDS_PER_TRASH = 25
# The commands of a round that takes longer are printed. That is no violation.
SLOW_SECONDS = 30
# So many `diverged` snapshots stay while later rounds run.
KEPT_MAX = 2


def plan(args: argparse.Namespace) -> list[tuple[int, str]]:
    rng, kinds = random.Random(args.seed), args.troubles
    drawn = rng.sample(kinds, len(kinds)) + rng.choices(kinds, [KINDS[it][1] for it in kinds], k=args.rounds)
    return list(enumerate(drawn[: args.rounds], 1))


def run(home: Path, args: argparse.Namespace) -> None:
    record, counts = Record(), Counter[str]()
    sites = [Site(home, name, CAIRN, record) for name in ["first", "second"]]
    rng, mirror = random.Random(args.seed), None
    for number, kind in plan(args):
        record.begin(f"round {number} ({kind})")
        counts[kind] += 1
        began = time.monotonic()
        try:
            if not mirror:
                source, copy = (Side(site, f"/home{number}", CAIRN) for site in sites)
                mirror = Mirror(source, copy, rng)
            # So a round whose course depends on timing does not shift the choices of later ones.
            rng.seed(f"{args.seed} {number}")
            KINDS[kind][0](mirror)
            mirror.audit(kept_max=0 if number == args.rounds else KEPT_MAX)
        except Violation as violation:
            record.report(violation.kind, violation.details)
            mirror = None
        except (AssertionError, OSError):
            record.report("a call or a server fails", traceback.format_exc())
            break
        if (seconds := time.monotonic() - began) > SLOW_SECONDS:
            record.show(f"round {number} ({kind}) took {seconds:.0f} s")
        if record.violations and not args.keep_going:
            break
        if number % ROUNDS_PER_TRASH == 0:
            for site in sites:
                site.run("admin", "empty-trash")

    for site in sites:
        site.close()
    print(f"{counts.total()} rounds: " + ", ".join(f"{counts[kind]} {kind}" for kind in args.troubles))
    record.conclude()


def main() -> None:
    kinds = "kinds:\n" + "\n".join(f"  {name:20}{work.__doc__}" for name, (work, _) in KINDS.items())
    runner = Runner(__doc__, epilog=kinds)
    runner.add_argument("--rounds", type=int, default=100)
    runner.add_argument(
        "--troubles", nargs="+", choices=KINDS, default=list(KINDS), metavar="KIND", help="only these kinds"
    )
    runner.add_keep_going()
    runner.run(run)


if __name__ == "__main__":
    main()

#!/usr/bin/env python3
"""Runs random programs on mounts while their calls are refused, and compares all results with a model:

- A call that has succeeded stays true. Without --strict, a write has succeeded once `fsync` or `close` has.
- A call that has failed has changed nothing, and its error has a cause.
- Bytes never change without the modification time and the ETag.

The run has rounds. Each has a seed, a new cluster, and a random choice of these troubles:

  full      the cluster fills up until it gives out no chunks, and is emptied again
  stores    the same, but the stores also refuse writes to the chunks that they have
  quota     quotas run out
  move      files leave the directory of a limited client that has them open
  trash     open files are deleted, and the trash is emptied
  crash     workers and whole mounts are killed
  lock      locks go to another machine before the writes under them are confirmed
  stall     a mount stands still for longer than the lease of its locks
  snapshot  programs and commands try to change snapshots
  rights    read-only and limited clients try changes that they may not make

A seed fixes the random choices, but not the moment at which servers refuse, so a violation may need several tries.
CAIRN names the binary. This needs root.
"""

import argparse
import itertools
import random
import shutil
import signal
import sys
import tempfile
import time
from collections import Counter
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[3]))

from forbidden import Forbidden
from harness import PATIENCE
from model import Violation
from programs import Programs
from troubles import Troubles
from world import Settings, World

TROUBLES = ["full", "stores", "quota", "move", "trash", "crash", "lock", "stall", "snapshot", "rights"]
ROUND_STEPS = 500
# Rounds whose seeds are multiples of this number are as many times longer.
LONG_ROUNDS = 5
# The number of calls that are printed with a violation.
SHOWN = 40


class Run:
    def __init__(self, args: argparse.Namespace) -> None:
        self.args, self.settings = args, Settings(args.mode, args.chunkservers, args.patience)
        self.counts, self.kinds = Counter[str](), dict[str, list[int]]()
        self._end = time.monotonic() + args.seconds if args.seconds else None

    def is_over(self) -> bool:
        return time.monotonic() > self._end if self._end else self.counts["steps"] >= int(self.args.steps)

    def take_steps(self, world: World, seed: int, chosen: list[str]) -> None:
        world.start(is_small="full" in chosen or "stores" in chosen)
        programs = Programs(world)
        troubles = Troubles(programs)
        steps, of_troubles = programs.steps(), troubles.steps() | Forbidden(programs).steps()
        for name in chosen:
            steps |= of_troubles[name]
        length = ROUND_STEPS * (1 if seed % LONG_ROUNDS else LONG_ROUNDS)
        for number in itertools.takewhile(lambda _: not self.is_over(), range(length)):
            rng = random.Random(f"{seed} {number}")
            self.counts["steps"] += 1
            rng.choices(list(steps), list(steps.values()))[0](rng)
        programs.check_all()
        troubles.make_room()

    def round(self, seed: int) -> None:
        rng = random.Random(seed)
        chosen = self.args.troubles or [name for name in TROUBLES if rng.random() < 0.45] or TROUBLES
        chosen = [name for name in chosen if name not in self.args.without]
        home, first = Path(tempfile.mkdtemp(prefix="cairn-refusals-")), self.counts["steps"]
        world = World(home, self.settings, self.counts)
        print(f"seed {seed}, {self.settings.mode}: {' '.join(chosen)}", flush=True)
        try:
            self.take_steps(world, seed, chosen)
        except Violation as violation:
            print(f"seed {seed}, step {self.counts['steps'] - first}: {violation}")
            seeds = self.kinds.setdefault(violation.kind, [])
            seeds.append(seed)
            if len(seeds) == 1:
                return self.report(world)
        finally:
            world.stop()
        shutil.rmtree(home)

    def report(self, world: World) -> None:
        """Prints the last calls that concern the file of the last one, or all files."""
        file = next((entry.file for entry in reversed(world.history) if entry.file), None)
        lines = [entry.text for entry in world.history if entry.file in (None, file)]
        print(*lines[-SHOWN:], sep="\n    ", flush=True)
        (world.cluster.home / "history").write_text("".join(f"{entry.text}\n" for entry in world.history))
        # Only the logs are of use, and a long run would fill the disk with the rest.
        world.stop()
        for data in world.cluster.dir.glob("cs*/data"):
            shutil.rmtree(data)
        print(f"the whole history and the logs are in {world.cluster.home}", flush=True)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    length, modes = parser.add_mutually_exclusive_group(), parser.add_mutually_exclusive_group()
    length.add_argument("--steps", type=int, default=ROUND_STEPS, help=f"most rounds have {ROUND_STEPS}")
    length.add_argument("--seconds", type=float)
    for mode in ["strict", "write-behind"]:
        modes.add_argument(f"--{mode}", dest="mode", action="store_const", const=mode, help="mount with this option")
    parser.set_defaults(mode="default")
    parser.add_argument("--seed", type=int, default=random.randrange(1 << 30), help="that of the first round")
    parser.add_argument("--troubles", nargs="+", choices=TROUBLES, metavar="TROUBLE", help="have these in each round")
    parser.add_argument("--without", nargs="+", default=[], choices=TROUBLES, metavar="TROUBLE", help="leave these out")
    parser.add_argument("--keep-going", action="store_true", help="after a violation, go on with the next round")
    parser.add_argument("--chunkservers", type=int, default=1)
    parser.add_argument("--patience", type=float, default=PATIENCE, help="seconds after which a call counts as hung")
    args = parser.parse_args()
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("terminated"))
    run = Run(args)
    for seed in itertools.count(args.seed):
        run.round(seed)
        if run.is_over() or (run.kinds and not args.keep_going):
            break
    print(", ".join(f"{count} {what}" for what, count in run.counts.most_common()))
    for kind, seeds in run.kinds.items():
        print(f"violation: {kind} (seeds {', '.join(map(str, seeds))})")
    print(f"{len(run.kinds)} kinds of violations" if run.kinds else f"all is well after {run.counts['steps']} steps")
    return 1 if run.kinds else 0


if __name__ == "__main__":
    sys.exit(main())

#!/usr/bin/env python3
"""Runs random programs on mounts while their calls are refused, and compares all results with a model:

- A call that has succeeded stays true. Without --strict, a write has succeeded once `fsync` or `close` has.
- A call that has failed has changed nothing, and its error has a cause.
- Bytes never change without the modification time and the ETag.

The run has rounds. Each has the next seed, a new cluster, and a random choice of these troubles:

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
import sys
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[3]))

from forbidden import Forbidden
from harness import PATIENCE, Rounds, Runner, Violation
from programs import Programs
from troubles import Troubles
from world import Settings, World

TROUBLES = ["full", "stores", "quota", "move", "trash", "crash", "lock", "stall", "snapshot", "rights"]
ROUND_STEPS = 500
# Rounds whose seeds are multiples of this number are as many times longer.
LONG_ROUNDS = 5
# The number of calls that are printed with a violation.
SHOWN = 40


def troubles_of(seed: int, args: argparse.Namespace) -> list[str]:
    rng = random.Random(seed)
    chosen = args.troubles or [name for name in TROUBLES if rng.random() < 0.45] or TROUBLES
    return [name for name in chosen if name not in args.without]


def take_steps(world: World, rounds: Rounds, seed: int, chosen: list[str]) -> None:
    world.start(is_small="full" in chosen or "stores" in chosen)
    programs = Programs(world)
    troubles = Troubles(programs)
    steps, of_troubles = programs.steps(), troubles.steps() | Forbidden(programs).steps()
    for name in chosen:
        steps |= of_troubles[name]

    length = ROUND_STEPS * (1 if seed % LONG_ROUNDS else LONG_ROUNDS)
    for number in itertools.takewhile(lambda _: not rounds.is_over(), range(length)):
        rng = random.Random(f"{seed} {number}")
        rounds.counts["steps"] += 1
        rng.choices(list(steps), list(steps.values()))[0](rng)
    programs.check_all()
    troubles.make_room()


def report(world: World) -> None:
    """Prints the last calls that concern the file of the last one, or all files."""
    file = next((entry.file for entry in reversed(world.history) if entry.file), None)
    lines = [entry.text for entry in world.history if entry.file in (None, file)]
    print(*lines[-SHOWN:], sep="\n    ")
    (world.cluster.home / "history").write_text("".join(f"{entry.text}\n" for entry in world.history))
    # Only the logs are of use, and a long run would fill the disk with the rest.
    world.stop()
    for data in world.cluster.dir.glob("cs*/data"):
        shutil.rmtree(data)
    print(f"the whole history and the logs are in {world.cluster.home}")


def run(home: Path, args: argparse.Namespace) -> None:
    """Of the rounds' directories, only that of the first violation of each kind stays."""
    rounds, settings = Rounds(args), Settings(args.mode, args.chunkservers, args.patience)
    for seed in rounds.seeds(lambda seed: " ".join(troubles_of(seed, args))):
        world, first = World(home / str(seed), settings, rounds.counts), rounds.counts["steps"]
        world.cluster.home.mkdir()
        try:
            take_steps(world, rounds, seed, troubles_of(seed, args))
        except Violation as violation:
            print(f"seed {seed}, step {rounds.counts['steps'] - first}: {violation}")
            if rounds.add(violation.kind, f"seed {seed}"):
                report(world)
                continue
        finally:
            world.stop()
        shutil.rmtree(world.cluster.home)

    print(rounds.summary())
    rounds.exit_if_violated()
    print(f"all is well after {rounds.counts['steps']} steps")


def main() -> None:
    runner = Runner(__doc__)
    runner.add_rounds("steps", ROUND_STEPS, f"most rounds have {ROUND_STEPS}")
    runner.add_argument("--troubles", nargs="+", choices=TROUBLES, metavar="TROUBLE", help="have these in each round")
    runner.add_argument("--without", nargs="+", default=[], choices=TROUBLES, metavar="TROUBLE", help="leave these out")
    runner.add_argument("--chunkservers", type=int, default=1)
    runner.add_argument("--patience", type=float, default=PATIENCE, help="seconds after which a call counts as hung")
    runner.run(run)


if __name__ == "__main__":
    main()

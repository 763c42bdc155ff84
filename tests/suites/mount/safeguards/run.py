#!/usr/bin/env python3
"""Runs random programs on several mounts, and checks with models that locks, rights and policies protect data.

These parts run side by side on one new cluster:

  outages  a mount is cut off from masters or stores while calls wait. Only the holder of a lock changes its file
  rights   modes, owners, access control lists and names change. Users read only the bytes that they may
  links    files have names in directories with different policies. Each keeps its replicas and its trash

This one has a cluster of its own:

  kills    programs are killed and signalled in their calls while servers pause. Later ones fare as on a local disk

Each part has rounds, each with the next seed, new mounts and a new directory. A seed fixes the random choices, but
not the timing, so a violation may need several tries. CAIRN names the binary. This needs root and `nft`.
"""

import argparse
import multiprocessing
import sys
from dataclasses import replace
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[3]))

from harness import PATIENCE, Cluster, Rounds, Runner
from harness.cluster import SIZES
from harness.network import FarMachine

from kills import Kills
from links import Links
from outages import Outage
from rights import Rights
from rounds import Round, World

PARTS: dict[str, type[Outage | Rights | Links | Kills]] = {
    "outages": Outage,
    "rights": Rights,
    "links": Links,
    "kills": Kills,
}


def run_part(world: World, part: str, args: argparse.Namespace) -> None:
    """Runs in a process of its own, whose status tells whether all was well."""
    rounds = Rounds(args)
    for seed in rounds.seeds(lambda _: part):
        this = Round(world, part, seed, rounds.counts)
        with this.reporting():
            PARTS[part](this).run()
        this.end()

        for kind, report in this.reports.items():
            print(f"{report}\n", end="")
            rounds.add(kind, f"seed {seed} of {part}")
        rounds.counts["rounds"] += 1

    print(f"{part}: {rounds.summary()}")
    rounds.exit_if_violated()


def run(home: Path, args: argparse.Namespace) -> None:
    cluster = Cluster(home, command_seconds_max=2 * PATIENCE)
    world = World(cluster, FarMachine(cluster), args.mode, args.steps)
    paused = Cluster(home, "c-paused", command_seconds_max=2 * PATIENCE)
    worlds = {part: replace(world, cluster=paused) if part == "kills" else world for part in args.parts}
    clusters = {used.cluster for used in worlds.values()}
    for used in clusters:
        address = FarMachine.SERVERS_ADDRESS if used is cluster else "127.0.0.1"
        used.start_servers("--bind", address, "--masters", "1", *SIZES)

    fork = multiprocessing.get_context("fork")
    parts = [fork.Process(target=run_part, args=(worlds[part], part, args)) for part in args.parts]
    for part in parts:
        part.start()
    for part in parts:
        part.join()

    for used in clusters:
        used.stop()
    if cluster.panics() or any(part.exitcode for part in parts):
        sys.exit(1)
    print("all is well")


def main() -> None:
    runner = Runner(__doc__)
    runner.add_rounds("rounds", 1, "for each part")
    runner.add_argument("--steps", type=int, default=150, help="in a round of rights, links or kills")
    runner.add_argument("--parts", nargs="+", choices=PARTS, default=list(PARTS), help="run only these")
    runner.run(run)


if __name__ == "__main__":
    main()

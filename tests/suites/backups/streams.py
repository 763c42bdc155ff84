"""Rounds with `cairn send` and `cairn receive`. They send from a mirror's source to the site of its copy."""

import shutil
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace

from harness import require

from changes import write_at
from mirrors import DISCARD, Mirror
from sites import Side
from trees import MIB, Tree, require_equal

# A sender reads 32 pieces ahead, and a small file has two.
LATE_FILES = 24


@dataclass(frozen=True)
class Stream:
    name: str
    tree: Tree
    data: bytes


def joined(chain: Sequence[Stream]) -> bytes:
    return b"".join(stream.data for stream in chain)


def send_chain(mirror: Mirror, count: int) -> list[Stream]:
    source, chain = mirror.source, list[Stream]()
    for name in (f"day{number}" for number in range(count)):
        mirror.change()
        tree = source.take_snapshot(name)
        base = ["--from", chain[-1].name] if chain else []
        chain.append(Stream(name, tree, source.run("send", source.path, name, *base).output))
    # Without --force, since the holds of `send` must have ended.
    source.run("snapshot", "delete", source.path, *(stream.name for stream in chain))
    return chain


@contextmanager
def scratch(side: Side, suffix: str = "restored") -> Iterator[Side]:
    """A directory of the same site that does not exist yet."""
    made = replace(side, path=f"{side.path}-{suffix}")
    yield made
    made.delete_snapshots(*made.snapshots())
    shutil.rmtree(made.top)


def passes_check(side: Side, data: bytes) -> bool:
    return side.attempt("receive", "--check", data=data).is_ok


def receive(target: Side, chain: Sequence[Stream], *options: str) -> None:
    result = target.run("receive", target.path, *options, data=joined(chain))
    require(result.snapshot() == chain[-1].name, "`receive` names another snapshot", result.output)
    require_equal(target.tree(), chain[-1].tree, "after `receive`, the directory differs")
    for stream in chain:
        require_equal(target.tree(stream.name), stream.tree, "a received snapshot differs")
    target.site.record.outcomes["streams received"] += len(chain)


def restore_chain(mirror: Mirror) -> None:
    """A chain is checked, also with faults, and restored after an interruption."""
    first, second, third = chain = send_chain(mirror, 3)
    whole, expect = joined(chain), mirror.record.expect
    with scratch(mirror.copy) as target:
        require(passes_check(target, whole), "--check refuses a good chain")
        expect(not passes_check(target, joined([first, third])), "--check passes a gap")
        expect(not passes_check(target, joined([first, third, second])), "--check passes a wrong order")

        count = mirror.rng.randrange(len(chain))
        # Lengths depend on times and ids, and `randrange` would let them shift all later choices.
        kept = 1 + int(mirror.rng.random() * (len(chain[count].data) - 1))
        part = joined(chain[:count]) + chain[count].data[:kept]
        require(not passes_check(target, part), "--check passes a stream without an end")
        require(not target.attempt("receive", target.path, data=part).is_ok, "half a stream is received")
        receive(target, chain)


def receive_again(mirror: Mirror) -> None:
    """A chain is received by a directory that has it already, and once more after changes there."""
    chain = send_chain(mirror, mirror.rng.randint(1, 2))
    with scratch(mirror.copy) as target:
        receive(target, chain)
        said = target.start("receive", target.path).finish(joined(chain)).require_ok("a second `receive`")
        is_told = "already received" in said.output.decode() + said.messages
        mirror.record.expect(is_told, "`receive` does not say that it has a stream already", said.output)

        own = mirror.diverge(target)
        again = target.attempt("receive", target.path, data=joined(chain))
        require(not again.is_ok, "`receive` succeeds in a directory with changes")
        require_equal(target.tree(), own, "a refused `receive` changes the directory")
        receive(target, chain, DISCARD)
        mirror.record.expect(
            target.find_kept(own) in mirror.record.named, "no command has named a `diverged`"
        )


def delete_during_send(mirror: Mirror) -> None:
    """A snapshot is deleted while `send` waits for its reader, and the files that it has not read change."""
    with scratch(mirror.source, "sent") as source:
        source.top.mkdir()
        base = Stream("base", source.take_snapshot("base"), source.run("send", source.path, "base").output)
        write_at(source.top / "early", 0, mirror.rng.randbytes(6 * MIB))
        late = [source.top / f"late{number}" for number in range(LATE_FILES)]
        for file in late:
            write_at(file, 0, b"before")
        tree = source.take_snapshot("goal")

        victim, chain = mirror.rng.choice([("base", [base]), ("goal", [base]), ("goal", [])])
        is_forced = mirror.rng.random() < 0.7
        sender = source.start("send", source.path, "goal", *(["--from", "base"] if chain else []))
        sender.wait_for_output()
        is_held = not source.attempt("snapshot", "delete", source.path, victim).is_ok
        mirror.record.expect(is_held, "`send` does not hold its snapshots", victim)
        if is_held and is_forced:
            source.delete_snapshots(victim)
        for file in late:
            write_at(file, 0, b"after!")

        sent = sender.finish()
        chain.append(Stream("goal", tree, sent.output))
        require(passes_check(source, joined(chain)) == sent.is_ok, "`send` and --check disagree")
        if sent.is_ok:
            with scratch(mirror.copy) as target:
                receive(target, chain)
        is_there = victim in source.snapshots()
        require(sent.is_ok or not is_there, "`send` fails", sent.messages)
        mirror.record.expect(is_there or not sent.is_ok, "`send` succeeds without its snapshot", victim)
        mirror.record.outcomes["sends that lost a snapshot"] += not is_there

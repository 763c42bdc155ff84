"""What can happen to a mirror, each with the remedy of docs/mirror.md. All end with a complete copy."""

import errno
import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from signal import SIGINT, SIGKILL, SIGTERM

from harness import require

from changes import write_at
from mirrors import BULK_BYTES, DISCARD, Mirror
from sites import Side
from trees import MIB, is_readable, require_equal

# A store takes no new chunks when less than 128 MiB is free.
ROOM_BYTES = 160 * MIB
BALLAST_BYTES = 16 * MIB
BALLAST_FILES_MAX = 64


def ordinary(mirror: Mirror) -> None:
    """Files change, and are mirrored."""
    mirror.change()
    mirror.round()
    if mirror.rng.random() < 0.1:
        mirror.verify()


@contextmanager
def only_receiver_writes(mirror: Mirror) -> Iterator[None]:
    copy = mirror.copy
    before = copy.snapshots("diverged-")
    yield
    after = copy.snapshots("diverged-")
    mirror.record.expect(after == before, "a `diverged` keeps only what the receiver wrote", after)


def goal_of(mirror: Mirror) -> str:
    """The mirror's newest snapshot at the source."""
    listed = mirror.source.run("snapshot", "list", mirror.source.path).objects()
    return str(max((it["number"], it["name"]) for it in listed if it["name"].startswith("mirror-"))[1])


def resume(mirror: Mirror) -> None:
    left = mirror.copy.snapshots("mirror-*-interrupted")
    mirror.record.expect(not left, "an interruption leaves a snapshot", left)
    require_equal(mirror.copy.tree(mirror.latest), mirror.copied, "an interruption damages the last copy")
    with only_receiver_writes(mirror):
        ordinary(mirror)


def cut(mirror: Mirror) -> None:
    """The link breaks."""
    mirror.change()
    mirror.cut(mirror.stall(is_early=mirror.rng.random() < 0.4))
    resume(mirror)


def kill(mirror: Mirror) -> None:
    """Both ends of a transfer get a signal."""
    mirror.change()
    stalled = mirror.stall(is_early=mirror.rng.random() < 0.3)
    stalled.signal(mirror.rng.choice([SIGKILL, SIGKILL, SIGTERM, SIGINT]))
    require(not stalled.finish().is_ok, "a killed round succeeds")
    resume(mirror)


def skip(mirror: Mirror) -> None:
    """An interrupted transfer is skipped."""
    mirror.change()
    mirror.cut(mirror.stall())
    mirror.source.delete_snapshots(goal_of(mirror))
    resume(mirror)


def delete_during_transfer(mirror: Mirror) -> None:
    """The goal or a base of a running transfer is deleted."""
    mirror.change()
    stalled = mirror.stall()
    goal, base = goal_of(mirror), mirror.latest
    side, name = mirror.rng.choice([(mirror.source, goal), (mirror.source, base), (mirror.copy, base)])
    is_held = not side.attempt("snapshot", "delete", side.path, name).is_ok
    require(is_held, "a transfer does not hold its snapshots", name)
    side.delete_snapshots(name)
    mirror.change()

    result = mirror.release(stalled)
    mirror.record.outcomes["transfers stopped by a deletion"] += not result.is_ok
    if result.is_ok or name == goal:
        mirror.round()
    elif not mirror.try_round().is_ok:
        # The sides have lost the snapshot that they had in common.
        mirror.round(DISCARD)


def roll_back(mirror: Mirror) -> None:
    """The source is rolled back. Sometimes that is killed and repeated, or is undone in turn."""
    source = mirror.source
    mirror.change()
    earlier = source.take_snapshot("earlier")
    if mirror.rng.random() < 0.5:
        ordinary(mirror)
    own = mirror.diverge(source)

    words = ["snapshot", "rollback", source.path]
    if mirror.rng.random() < 0.4:
        # Its first message names the `diverged` snapshot.
        command = source.start(*words, "earlier")
        command.wait_for_output()
        command.signal(SIGKILL)
        command.finish()
        mirror.record.outcomes["rollbacks left unfinished"] += source.status()["unfinished"]
    require(source.run(*words, "earlier").snapshot() == "earlier", "a rollback names another snapshot")
    require_equal(source.tree(), earlier, "after a rollback, the directory differs")
    kept = mirror.require_kept(source, own)
    if mirror.rng.random() < 0.3:
        source.run(*words, kept)
        require_equal(source.tree(), own, "after a rollback, the directory differs")
    source.delete_snapshots("earlier")
    mirror.round()


def write_to_copy(mirror: Mirror) -> None:
    """Programs try to change the copy, between transfers or during one."""
    top = mirror.copy.top
    file, new = top / mirror.changes.add(mirror.source.top, 5000).name, top / "new"
    mirror.round()
    stalled = mirror.stall() if mirror.rng.random() < 0.3 else None
    calls: dict[str, Callable[[], object]] = {
        "create": new.touch,
        "mkdir": new.mkdir,
        "symlink": lambda: new.symlink_to("nowhere"),
        "link": lambda: new.hardlink_to(file),
        "overwrite": lambda: write_at(file, 0, b"stray"),
        "truncate": lambda: os.truncate(file, 1),
        "chmod": lambda: file.chmod(0o600),
        "utime": lambda: os.utime(file, (1, 1)),
        "setxattr": lambda: os.setxattr(file, "user.stray", b"1"),
        "rename": lambda: file.rename(new),
        "move out": lambda: file.rename(top.parent / "outside"),
        "unlink": file.unlink,
    }
    for name, call in calls.items():
        require(is_refused(call), "a copy accepts a change", name)
    if stalled:
        mirror.release(stalled).require_ok("a round")
    require_equal(mirror.copy.tree(), mirror.copied, "a refused call changes the copy")

    # An append to a chunk that is still open needs no master. If it gets through, it must not be lost.
    if is_refused(lambda: write_at(file, 5000, b"stray")):
        ordinary(mirror)
    else:
        mirror.record.outcomes["appends that a copy accepted"] += 1
        discard_changes(mirror)


def is_refused(call: Callable[[], object]) -> bool:
    try:
        call()
    except OSError as error:
        require(error.errno == errno.EROFS, "a copy refuses with another error than EROFS", error)
        return True
    return False


def discard_changes(mirror: Mirror) -> None:
    own = mirror.copy.tree()
    mirror.refused_round("although the copy has changes")
    mirror.round(DISCARD)
    mirror.require_kept(mirror.copy, own)


def end(mirror: Mirror) -> None:
    """The mirror is ended, also with half a transfer. The former copy is changed, and mirrored to again."""
    copy, options = mirror.copy, []
    if mirror.rng.random() < 0.6:
        mirror.change()
        mirror.cut(mirror.stall())
        require(not copy.attempt("mirror", "end", copy.path).is_ok, "`mirror end` accepts half a transfer")
        options = ["--force"]
    before = copy.tree()
    copy.run("mirror", "end", copy.path, *options)
    mirror.source.run("mirror", "end", mirror.source.path)
    require(not copy.status().get("role"), "an ended mirror is still listed")
    require_equal(copy.tree(), before, "`mirror end` changes files")
    # What half a transfer leaves depends on timing, so random changes of it would not follow from the seed.
    mirror.changes.add(copy.top, 100)
    discard_changes(mirror)


def switch_over(mirror: Mirror) -> None:
    """The copy is promoted, also during a transfer, and both sides change. The former source comes back."""
    mirror.change()
    moment = mirror.rng.choice(["idle", "cut", "running"])
    stalled = None if moment == "idle" else mirror.stall()
    if stalled and moment == "cut":
        mirror.cut(stalled)
    # A promotion keeps what an unfinished transfer has brought, since the source may be lost.
    with nullcontext() if stalled else only_receiver_writes(mirror):
        mirror.promote()
    if stalled and moment == "running":
        require(not mirror.release(stalled).is_ok, "a transfer outlives a promotion")
        require_equal(mirror.copy.tree(), mirror.copied, "a transfer changes a promoted copy")

    mirror.diverge(mirror.source)
    mirror.diverge(mirror.copy)
    mirror.refused_round("after a promotion", *mirror.rng.choice([[], [DISCARD]]))
    mirror.reverse(is_cut=mirror.rng.random() < 0.4)
    if mirror.rng.random() < 0.6:
        mirror.promote()
        mirror.exchange()
        ordinary(mirror)


def fill_quota(mirror: Mirror) -> None:
    """The copy reaches its quota. That is removed, or the transfer is skipped."""
    copy = mirror.copy
    sizes = ((copy.top / name).lstat().st_size for name in mirror.copied)
    copy.run("admin", "quota", copy.path, "--bytes", str(sum(sizes) + MIB))
    large = mirror.changes.add(mirror.source.top, 2 * BULK_BYTES)
    is_full = not mirror.try_round().is_ok
    mirror.record.outcomes["transfers stopped by a quota"] += is_full
    if mirror.rng.random() < 0.5 and is_full:
        large.unlink()
        mirror.source.delete_snapshots(goal_of(mirror))
        with only_receiver_writes(mirror):
            mirror.round()
    copy.run("admin", "quota", copy.path, "--remove")
    resume(mirror)


def fill_store(mirror: Mirror) -> None:
    """The copy's store is full until it is enlarged. Sometimes the copy is promoted meanwhile."""
    copy, site = mirror.copy, mirror.copy.site
    site.resize(site.stores()[0]["used"] + ROOM_BYTES)
    ballast = mirror.rng.randbytes(BALLAST_BYTES)
    puts = (copy.attempt("put", "-", f"/ballast/{n}", data=ballast) for n in range(BALLAST_FILES_MAX))
    require(not all(put.is_ok for put in puts), "the store does not get full")
    mirror.change()
    mirror.changes.add(mirror.source.top, BULK_BYTES)
    mirror.record.outcomes["transfers stopped by a full store"] += not mirror.try_round().is_ok

    switches = mirror.rng.random() < 0.5
    # A rollback copies small files, so it may lack the space.
    is_promoted = switches and mirror.try_promote().is_ok
    site.resize(0)
    copy.run("rm", "-r", "/ballast")
    if not switches:
        resume(mirror)
        return
    if not is_promoted:
        mirror.promote()
    mirror.reverse()


@contextmanager
def restored(mirror: Mirror, side: Side) -> Iterator[None]:
    """Returns the masters of a side to a state before the last round. The block applies the remedy."""
    # A restore can change the data of snapshots, so those that keep something are checked and deleted first.
    mirror.audit(kept_max=0)
    mirror.diverge(mirror.source)
    doomed = mirror.changes.add(mirror.source.top, MIB)
    backup = side.site.home / "backup"
    side.run("admin", "backup", backup.name)
    if mirror.rng.random() < 0.6:
        # This frees the chunk without a stay in the trash, so the file can return without its data.
        os.truncate(doomed, 0)
    mirror.diverge(mirror.source)
    mirror.round()
    side.site.restore(backup)
    backup.unlink()

    mirror.refused_round("without a snapshot in common")
    yield
    mirror.verify()
    mirror.audit(kept_max=0)
    side.delete_snapshots(*(name for name in side.snapshots() if name != mirror.latest))
    if side.site.has("/lost+found"):
        side.run("rm", "-r", "/lost+found")


def restore_source(mirror: Mirror) -> None:
    """The source's masters are restored from a backup, so the copy is newer."""
    with restored(mirror, mirror.source):
        prefers_source, newer = mirror.rng.random() < 0.4, mirror.copied
        if not is_readable(mirror.source.tree()):
            mirror.record.outcomes["restores with unreadable files"] += 1
            mirror.refused_round("although its source is unreadable", DISCARD)
        elif prefers_source:
            mirror.round(DISCARD)
            mirror.require_kept(mirror.copy, newer)
            return
        mirror.promote()
        mirror.reverse()


def restore_copy(mirror: Mirror) -> None:
    """The copy's masters are restored from a backup."""
    with restored(mirror, mirror.copy):
        mirror.round(DISCARD)

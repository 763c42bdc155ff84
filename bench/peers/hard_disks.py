"""Models of hard disks with XFS, on which `compare --hard-disks` puts the storage servers."""

import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

DISK_BYTES = 6 << 30


def run(*command: str | Path) -> str:
    return subprocess.check_output(command, text=True).strip()


@contextmanager
def hard_disk(cairn: str, point: Path) -> Iterator[None]:
    """Mounts a new disk at `point`. Its image lies beside that."""
    image = point.with_suffix(".img")
    file = point.with_suffix(".hard")
    point.mkdir()
    run("truncate", f"--size={DISK_BYTES}", image)
    run("mkfs.xfs", "-q", image)

    # The measured systems run with a raised priority, and must not slow their disks down.
    priority = ["sh", str(Path(__file__).with_name("prio.sh")), "nice", "-n", "-15"]
    command = [*priority, cairn, "hard-disk", str(image), str(file)]
    pipe = subprocess.PIPE
    with subprocess.Popen(command, stdin=pipe, stdout=pipe, bufsize=0, start_new_session=True) as model:
        assert model.stdin is not None
        assert model.stdout is not None
        model.stdin.write(b"count\n")
        if not model.stdout.readline():
            raise SystemExit(f"{cairn} has not started a hard disk; CAIRN must name a build of this source")

        device = run("losetup", "--find", "--show", "--direct-io=on", file)
        try:
            run("mount", device, point)
        finally:
            # The kernel puts this off until the device is unmounted.
            run("losetup", "--detach", device)
        try:
            yield
        finally:
            run("umount", "--lazy", point)


@contextmanager
def hard_disks(cairn: str, count: int) -> Iterator[str]:
    """Yields a directory with new disks, mounted as 1, 2 and so on."""
    with tempfile.TemporaryDirectory(prefix="disks.") as home, ExitStack() as stack:
        # On a real disk, the images would become slower whenever the page cache is dropped.
        run("mount", "-t", "tmpfs", "-o", f"size={count * DISK_BYTES}", "images", home)
        stack.callback(run, "umount", "--lazy", home)
        for number in range(1, count + 1):
            stack.enter_context(hard_disk(cairn, Path(home, str(number))))
        yield home

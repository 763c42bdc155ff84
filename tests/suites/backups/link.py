"""Stands in for ssh: runs the remote command here, and stalls the stream after a number of bytes.

usage: link.py pull|push BYTES MARK [ARGUMENT OF SSH...] COMMAND

When it stalls, it makes MARK a symlink to its process id. It goes on when that is deleted, and a kill cuts
the link.
"""

import os
import sys
import time

PIECE_BYTES = 1 << 16


def relay(source: int, sink: int, count: int) -> bool:
    """Returns whether both ends are still there after so many bytes."""
    try:
        while count and (moved := os.splice(source, sink, min(count, PIECE_BYTES))):
            count -= moved
    except BrokenPipeError:
        return False
    return count == 0


def main() -> None:
    way, count, mark, *_, command = sys.argv[1:]
    reader, writer = os.pipe()
    source, sink, far_end, relayed = (reader, 1, writer, 1) if way == "pull" else (0, writer, reader, 0)
    redirection = (os.POSIX_SPAWN_DUP2, far_end, relayed)
    far = os.posix_spawnp("sh", ["sh", "-c", f"exec {command}"], os.environ, file_actions=[redirection])
    # The other direction belongs to the remote command alone, so that its end is noticed.
    os.close(1 - relayed)
    os.close(far_end)

    if relay(source, sink, int(count)):
        os.symlink(str(os.getpid()), mark)
        while os.path.islink(mark):
            time.sleep(0.02)
        relay(source, sink, sys.maxsize)
    os.close(source)
    os.close(sink)
    sys.exit(os.waitstatus_to_exitcode(os.waitpid(far, 0)[1]))


if __name__ == "__main__":
    main()

"""A command under test, which can be disturbed while it runs."""

import json
import os
import re
import select
import subprocess
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from signal import SIGKILL, Signals
from typing import Any

from harness import PATIENCE, Violation, require, until

from verdicts import Record


@dataclass(frozen=True)
class Result:
    is_ok: bool
    output: bytes
    messages: str

    def objects(self) -> list[Any]:
        return [json.loads(line) for line in self.output.splitlines()]

    def snapshot(self) -> str:
        """The snapshot that the command says it has reached in the end."""
        return str(self.objects()[-1]["snapshot"])

    def require_ok(self, what: str) -> "Result":
        require(self.is_ok, f"{what} fails", self.messages)
        return self


class Command:
    """It has a process group of its own, which includes the far end of a mirror."""

    def __init__(self, words: Sequence[str | Path], home: Path, record: Record) -> None:
        self._record = record
        record.note(" ".join([Path(words[0]).name, *(str(word)[-50:] for word in words[1:])]))
        pipe = subprocess.PIPE
        self.process = subprocess.Popen(
            words, stdin=pipe, stdout=pipe, stderr=pipe, cwd=home, process_group=0
        )

    def signal(self, number: Signals | int) -> bool:
        """Returns whether any of its processes was left."""
        with suppress(ProcessLookupError):
            os.killpg(self.process.pid, number)
            return True
        return False

    def wait_for_output(self) -> None:
        """Returns when it has written anything, or ended. Nothing is read."""
        pipes = [pipe for pipe in (self.process.stdout, self.process.stderr) if pipe]
        require(select.select(pipes, [], [], PATIENCE)[0], "a command hangs", self.process.args)

    def finish(self, data: bytes = b"") -> Result:
        try:
            output, errors = self.process.communicate(data, timeout=2 * PATIENCE)
        except subprocess.TimeoutExpired:
            self.signal(SIGKILL)
            raise Violation("a command hangs", self.process.args) from None
        until("the exit of a mirror's far end", lambda: not self.signal(0))

        messages = errors.decode(errors="replace").strip()
        if messages or self.process.returncode:
            self._record.note(f"  status {self.process.returncode}: {messages}")
        self._record.named.update(re.findall(r"diverged-[\d.-]*\d", messages))
        require(" panicked at " not in messages, "a command panics", messages)
        return Result(self.process.returncode == 0, output, messages)

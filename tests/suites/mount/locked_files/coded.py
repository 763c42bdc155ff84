"""Waits for the conversion of files to strips, and counts the conversions that it has seen."""

import json
import shlex
import subprocess
import time
from functools import partial

from calls import Differs
from harness import TimedOut, until

# Shorter chunks keep their replicas.
CODED_BYTES_MIN = 1 << 20
# Seconds after which a chunk that still has replicas is an error.
CODED_WITHIN = 120


class Conversions:
    def __init__(self, cairn: str) -> None:
        self._cairn = shlex.split(cairn)
        # Each conversion of a chunk ends in another epoch.
        self._seen = set[tuple[str, str]]()

    @property
    def count(self) -> int:
        return len(self._seen)

    def wait_for(self, paths: list[str]) -> None:
        """Returns when all chunks of these files that are long enough have been coded, or would gain nothing by that."""
        end = time.monotonic() + CODED_WITHIN
        for path in paths:
            try:
                until("strips", partial(self._is_coded, path), end - time.monotonic(), every=0.1)
            except TimedOut:
                waiting = self._with_replicas(path)
                status = subprocess.check_output([*self._cairn, "admin", "status"], text=True)
                raise Differs(f"{path}: {waiting} still have replicas after {CODED_WITHIN} s\n{status}") from None

    def _is_coded(self, path: str) -> bool:
        waiting = self._with_replicas(path)
        return not waiting or len(waiting) <= self._without_gain()

    def _without_gain(self) -> int:
        """The number of chunks whose strips would save no space, if no others wait. A sparse chunk stays sparse on the disks
        when it is truncated and filled."""
        said = subprocess.run([*self._cairn, "--json", "admin", "status"], check=False, stdout=subprocess.PIPE)
        waiting = json.loads(said.stdout or "{}").get("erasure", {}).get("waiting") or []
        return sum(item["chunks"] for item in waiting) if all("save no space" in item["why"] for item in waiting) else 0

    def _with_replicas(self, path: str) -> list[str]:
        said = subprocess.run([*self._cairn, "--json", "admin", "chunks", path], check=True, stdout=subprocess.PIPE)
        chunks = [chunk for chunk in map(json.loads, said.stdout.splitlines()) if "handle" in chunk]
        self._seen |= {(chunk["handle"], chunk["epoch"]) for chunk in chunks if chunk.get("code")}
        return [chunk["handle"] for chunk in chunks if chunk["length"] >= CODED_BYTES_MIN and not chunk.get("code")]

"""The queue: starts checks in their order as slots become free, and goes on after failures."""

import os
import signal
import subprocess
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from enum import Enum
from pathlib import Path

from table import SLOTS, Check

BACKGROUND_MAX = 2
# The status by which a check says that this machine cannot run it. Its last line has the reason.
UNAVAILABLE_STATUS = 77
TIMEOUT_STATUS = 124


class Verdict(Enum):
    PASSED = "passed"
    FAILED = "FAILED"
    LEFT_OUT = "left out"


@dataclass(frozen=True)
class Result:
    check: Check
    verdict: Verdict
    reason: str = ""
    output: str = ""
    seconds: float = 0
    processor_seconds: float = 0


@dataclass(frozen=True)
class Job:
    check: Check
    process: "subprocess.Popen[bytes]"
    log: Path
    began: float


class Queue:
    def __init__(self, checks: list[Check], logs: Path, lowest_priority: list[str]) -> None:
        self._waiting = list(checks)
        self._running: dict[int, Job] = {}
        self._verdicts: dict[str, Verdict] = {}
        self._logs = logs
        self._lowest_priority = lowest_priority

    def run(self) -> Iterator[Result]:
        """Yields one result for each check."""
        while self._waiting or self._running:
            self._start_what_fits()
            result = self._take_impossible() or self._wait_for_one()
            self._verdicts[result.check.name] = result.verdict
            yield result

    def withdraw_all_but(self, kept: list[Check]) -> list[Check]:
        """Removes and returns the other checks that have not started."""
        withdrawn = [check for check in self._waiting if check not in kept]
        self._waiting = [check for check in self._waiting if check in kept]
        return withdrawn

    def stop(self) -> None:
        for job in self._running.values():
            job.process.terminate()
        for job in self._running.values():
            job.process.wait()

    def _take_impossible(self) -> Result | None:
        for check in self._waiting:
            for need in check.needs:
                if self._verdicts.get(need) in (Verdict.FAILED, Verdict.LEFT_OUT):
                    self._waiting.remove(check)
                    return Result(check, Verdict.FAILED, f"it has not run, since it needs {need}")
        return None

    def _start_what_fits(self) -> None:
        free_slots = SLOTS - sum(job.check.slots for job in self._running.values())
        free_places = BACKGROUND_MAX - sum(job.check.is_background for job in self._running.values())
        for check in list(self._waiting):
            if any(self._verdicts.get(need) != Verdict.PASSED for need in check.needs):
                continue

            # A check that does not fit counts, too. Otherwise smaller ones would overtake it again and again.
            free_slots -= check.slots
            free_places -= check.is_background
            if (free_places if check.is_background else free_slots) >= 0:
                self._start(check)

    def _start(self, check: Check) -> None:
        # For `timeout`, 0 means no limit. `_background_limit` ends such a check.
        minutes = 0 if check.is_background else check.minutes
        # `timeout` makes a process group, and passes signals on to all of it.
        command = ["timeout", "--kill-after=60", f"{minutes}m"]
        if check.is_background:
            command += self._lowest_priority
        command += ["bash", "-euo", "pipefail", "-c", f". .ci/checks.sh\n{check.run}"]

        log = self._logs / f"{check.name}.log"
        with log.open("wb") as out:
            process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=out, stderr=out)
        self._running[process.pid] = Job(check, process, log, time.monotonic())
        self._waiting.remove(check)

    @contextmanager
    def _background_limit(self) -> Iterator[None]:
        """Limits the oldest background check while no others hold slots. Beside those, it may only be waiting for a core."""
        jobs = list(self._running.values())
        if all(job.check.is_background for job in jobs):
            # `timeout` takes SIGALRM for the end of its own limit.
            signal.signal(signal.SIGALRM, lambda *_: os.kill(jobs[0].process.pid, signal.SIGALRM))
            signal.setitimer(signal.ITIMER_REAL, jobs[0].check.minutes * 60)
        try:
            yield
        finally:
            signal.setitimer(signal.ITIMER_REAL, 0)

    def _wait_for_one(self) -> Result:
        pid = 0
        with self._background_limit():
            # The first process of a container also gets the orphans.
            while pid not in self._running:
                pid, code, usage = os.wait3(0)
        job = self._running.pop(pid)
        status = job.process.returncode = os.waitstatus_to_exitcode(code)
        output = job.log.read_text(errors="replace")

        verdict = Verdict.FAILED if status else Verdict.PASSED
        ending = "it took too long" if status == TIMEOUT_STATUS else f"it ended with {status}"
        reason = f"{ending}; see {job.log}"
        if status == UNAVAILABLE_STATUS and job.check.may_be_unavailable:
            verdict = Verdict.LEFT_OUT
            reason = output.strip().rpartition("\n")[2]
        return Result(job.check, verdict, reason, output, time.monotonic() - job.began, usage.ru_utime + usage.ru_stime)

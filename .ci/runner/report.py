"""Prints each result as it comes, and all failures at the end."""

import re
import time
from collections import Counter

from scheduler import Result, Verdict
from table import Check

# The closing lines of cargo, nextest and pytest.
TOTALS = r"^test result: .* [1-9]\d* passed|^ +Summary \[|^\d+ passed"
NOISE = r"^ +(Compiling|Checking|Running|Doc-tests|PASS) |^test .* ok$|^running |^test result: ok|^$"
# The lines by which drills, suites and tests say what has failed.
CAUSES = r"^(?:failed: |could not run: |wrong: |cairn: |.*\bFAIL(?:ED)?\b|.* panicked at .*\n).{0,300}"
CAUSES_MAX = 4
TAIL_LINES = 60
PANICS_MAX = 20


def print_reasons(title: str, reasons: dict[Check, str]) -> None:
    """Prints one line for the checks of a group that have the same reason."""
    names: dict[tuple[str, str], list[str]] = {}
    for check, reason in reasons.items():
        names.setdefault((check.group, reason), []).append(check.name)
    for (group, reason), checks in names.items():
        print(f"{title}: {group} ({', '.join(checks)}): {reason}")


def print_failure(result: Result) -> None:
    print(f"\n== {result.check.name} has failed")
    lines = [line for line in result.output.splitlines() if not re.search(NOISE, line)]
    # A server that has panicked may be why a test failed.
    panics = [at for at, line in enumerate(lines[:-TAIL_LINES]) if " panicked at " in line]
    for at in panics[:PANICS_MAX]:
        print(*lines[at : at + 4], "...", sep="\n")
    print(*lines[-TAIL_LINES:], sep="\n")


class Report:
    def __init__(self, left_out: dict[Check, str]) -> None:
        self._began = time.monotonic()
        self._results = [Result(check, Verdict.LEFT_OUT, reason) for check, reason in left_out.items()]

    def leave_out(self, check: Check, reason: str) -> None:
        if check.group:
            self._results.append(Result(check, Verdict.LEFT_OUT, reason))

    def add(self, result: Result) -> None:
        self._results.append(result)
        times = f"{result.seconds:.0f} s, processor {result.processor_seconds:.0f} s"
        print(f"[{self.seconds():4} s] {result.verdict.value} {result.check.name}: {times}")
        for line in result.output.splitlines():
            if re.search(TOTALS, line) or (result.check.show and re.search(result.check.show, line)):
                print(line)

    def finish(self) -> bool:
        """Returns whether no check has failed."""
        failures = [result for result in self._results if result.verdict == Verdict.FAILED]
        for failure in failures:
            if failure.output:
                print_failure(failure)

        processor_seconds = sum(result.processor_seconds for result in self._results)
        print(f"\n== the run took {self.seconds()} s, processor {processor_seconds:.0f} s")
        left_out = {result.check: result.reason for result in self._results if result.verdict == Verdict.LEFT_OUT}
        print_reasons("left out", left_out)
        for failure in failures:
            print(f"FAILED {failure.check.name}: {failure.reason}")
            for line in re.findall(CAUSES, failure.output, re.MULTILINE)[-CAUSES_MAX:]:
                print(f"    {line.strip()}")

        counts = Counter(result.verdict for result in self._results)
        print(f"checks: {counts[Verdict.PASSED]} passed, {len(failures)} failed, {len(left_out)} skipped")
        return not failures

    def seconds(self) -> int:
        return round(time.monotonic() - self._began)

"""Runs the checks of .ci/checks.toml side by side, with their output in target/ci.

Without a name, it runs all checks but the long ones whose files have not changed lately (see CONTRIBUTING.md).

environment:
  SINCE      the last commit before the change; by default, the last one that is at least 4 hours older than the newest
  CI_CACHE   where tools, built dependencies and passes of long checks are kept (/var/cache/cairn-ci)
"""

import argparse
import os
import signal
import sys
from pathlib import Path

from cache import Cache
from changes import Changes
from priority import lowest_priority
from report import Report, print_reasons
from scheduler import Queue, Verdict
from table import Check, read_checks, with_needs

LOGS = Path("target/ci")


def parse_arguments(checks: list[Check]) -> argparse.Namespace:
    groups = sorted({check.group for check in checks if check.group})
    parser = argparse.ArgumentParser(".ci/run", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("names", nargs="*", metavar="NAME", help=f"all, a check, or a group: {', '.join(groups)}")
    parser.add_argument("--list", action="store_true", help="only tell what would run")
    parser.add_argument("--minutes", type=int, default=60, help="without a name, start no long check later (%(default)s)")
    arguments = parser.parse_intermixed_args()
    for name in arguments.names:
        if name not in ["all", *groups, *(check.name for check in checks)]:
            parser.error(f'there is no check or group "{name}"; `.ci/run --list all` shows them')
    return arguments


def run(checks: list[Check], required: list[Check], minutes: int, changes: Changes, report: Report) -> None:
    """After `minutes`, only the required checks still start."""
    LOGS.mkdir(exist_ok=True)
    for check in checks:
        changes.keep_due(check)
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, lambda *_: sys.exit(f"interrupted; {LOGS} has the output so far"))

    with lowest_priority() as prefix:
        queue = Queue(checks, LOGS, prefix)
        try:
            for result in queue.run():
                if result.verdict != Verdict.LEFT_OUT:
                    changes.record(result.check, result.verdict == Verdict.PASSED)
                report.add(result)
                if report.seconds() < minutes * 60:
                    continue
                for check in queue.withdraw_all_but(required):
                    report.leave_out(check, f"STILL DUE, but its turn has not come within {minutes} minutes")
        finally:
            queue.stop()


def main() -> int:
    checks = read_checks(Path(".ci/checks.toml"))
    arguments = parse_arguments(checks)
    home = Path(os.environ.get("CI_CACHE") or "/var/cache/cairn-ci").resolve()
    changes = Changes(checks, home / "passes")

    left_out = {}
    if arguments.names:
        wanted = [check for check in checks if {"all", check.group, check.name} & set(arguments.names)]
    else:
        decisions = {check: changes.decide(check) for check in checks if changes.is_long(check)}
        print_reasons("due", {check: decision.reason for check, decision in decisions.items() if decision.is_due})
        left_out = {check: decision.reason for check, decision in decisions.items() if not decision.is_due}
        wanted = [check for check in checks if check.group and check not in left_out]
    chosen = with_needs(wanted, checks)

    if arguments.list:
        signal.signal(signal.SIGPIPE, signal.SIG_DFL)
        print_reasons("left out", left_out)
        for check in chosen:
            print(f"{check.group or '(prepares)':12} {check.name}")
        return 0
    if os.geteuid() != 0:
        sys.exit(".ci/run needs root, to install packages and to cause faults; `cargo test` needs none")

    report = Report(left_out)
    cache = Cache(home)
    cache.restore()
    required = [check for check in wanted if arguments.names or not changes.may_wait(check)]
    try:
        run(chosen, with_needs(required, checks), arguments.minutes, changes, report)
    finally:
        has_passed = report.finish()
        if not has_passed:
            cache.keep_failure(LOGS)
    cache.save()
    return 0 if has_passed else 1


if __name__ == "__main__":
    sys.exit(main())

"""Reads the checks from checks.toml, whose first lines explain their fields."""

import tomllib
from dataclasses import dataclass
from pathlib import Path

# What two cores carry at the same time.
SLOTS = 6


@dataclass(frozen=True)
class Check:
    name: str
    run: str
    slots: int
    group: str = ""
    needs: tuple[str, ...] = ()
    show: str = ""
    minutes: float = 20
    may_be_unavailable: bool = False

    @property
    def is_background(self) -> bool:
        return self.slots == 0


def read_checks(file: Path) -> list[Check]:
    checks: dict[str, Check] = {}
    for pattern, fields in tomllib.loads(file.read_text()).items():
        needs = tuple(fields.pop("needs", []))
        run = fields.pop("run")
        for word in fields.pop("each", ["{}"]):
            check = Check(pattern.replace("{}", word), run.replace("{}", word), needs=needs, **fields)
            if check.name in checks or not 0 <= check.slots <= SLOTS:
                raise SystemExit(f"{file}: {check.name} needs a name of its own, and 0 to {SLOTS} slots")
            if unknown := set(needs) - checks.keys():
                raise SystemExit(f"{file}: {check.name} needs {', '.join(unknown)}, which must stand above it")
            checks[check.name] = check

    needed = {need for check in checks.values() for need in check.needs}
    if unused := [name for name, check in checks.items() if not check.group and name not in needed]:
        raise SystemExit(f"{file}: {unused[0]} would never run: give it a group")
    return list(checks.values())


def with_needs(wanted: list[Check], checks: list[Check]) -> list[Check]:
    """The wanted checks and all that they need, in the order of the table."""
    names = {check.name for check in wanted}
    for check in reversed(checks):
        if check.name in names:
            names.update(check.needs)
    return [check for check in checks if check.name in names]

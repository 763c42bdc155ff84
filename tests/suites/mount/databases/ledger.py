"""What the drill needs from a database, and the record of its commits.

Each database has accounts and transfers. A transaction moves an amount between accounts, and adds a transfer with its
number. So a lost commit shows as a missing number, and a lost page as a balance that differs from the transfers.
"""

from dataclasses import dataclass, field
from typing import Protocol

from harness import require

WRONG_BALANCES = """
    select count(*) from (
        select id from (
            select id, balance as amount from accounts
            union all select source, amount from transfers
            union all select target, -amount from transfers
        ) entries group by id having sum(amount) != 0
    ) wrong"""


@dataclass
class Ledger:
    """How many transactions have succeeded and failed, and the numbers of those that were confirmed as durable."""

    commits: int = 0
    errors: int = 0
    durable: set[int] = field(default_factory=set)

    def check(self, name: str, found: list[int]) -> None:
        lost = sorted(self.durable - set(found))
        require(not lost, f"{name} has lost {len(lost)} of {len(self.durable)} durable commits, such as {lost[:5]}")


class Database(Protocol):
    name: str
    ledger: Ledger

    def start(self) -> None:
        """Creates the database, and starts its programs."""

    def work(self) -> None:
        """Returns when the programs have committed something more. Does what an administrator would for that."""

    def disturb(self) -> None:
        """Begins a transaction, and does not wait for it."""

    def check(self) -> None:
        """Closes the database, and raises `Violation` after damage or a lost commit. Work can go on afterwards."""

    def kill(self) -> None:
        """Ends all processes that are left."""

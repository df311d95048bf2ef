"""The transfer cases: a transaction reads two accounts, one after the other, and writes both.

Each customer has two accounts with the same tag. So the cases within a tag and across tags use the
same keys.
"""

import random
from collections.abc import Awaitable, Callable, Iterable
from functools import partial
from typing import Final

from kvstore import AsyncClient, AsyncTransaction, Transaction
from tests.bench.common.figures import Timing
from tests.bench.common.loops import PhaseFailed, in_tasks, repeat
from tests.bench.speed.phases import Target, calling

TRANSFER_TASKS: Final = 32
CUSTOMERS: Final = 5_000
ACCOUNT_PREFIX: Final = "account:"
ACCOUNTS: Final = [
    f"{ACCOUNT_PREFIX}{{{number // 2}}}:{number % 2}" for number in range(2 * CUSTOMERS)
]
BALANCE: Final = 1_000
AMOUNT: Final = 10


def check_balances(balances: Iterable[int]) -> None:
    """Check the balances of all accounts after some transfers.

    Raises:
        PhaseFailed: Their total has changed, or no balance has.
    """
    found = list(balances)
    total = BALANCE * len(ACCOUNTS)
    if sum(found) != total:
        raise PhaseFailed(f"the transfers changed the total from {total:,} to {sum(found):,}")
    if set(found) == {BALANCE}:
        raise PhaseFailed("the transfers changed no balance")


def any_two() -> list[str]:
    """Choose two random accounts."""
    return random.sample(ACCOUNTS, 2)


def two_of_one_tag() -> list[str]:
    """Choose the two accounts of a random customer."""
    first = 2 * random.randrange(CUSTOMERS)
    return ACCOUNTS[first : first + 2]


def one_at_a_time(choose: Callable[[], list[str]], target: Target, seconds: float) -> Timing:
    """Make one transfer after the other."""
    return repeat(lambda: target.client.transact(partial(_transfer, choose())), seconds)


def from_tasks(choose: Callable[[], list[str]], target: Target, seconds: float) -> Timing:
    """Make transfers from many tasks that share one client."""

    def call(_: Target, client: AsyncClient) -> Awaitable[object]:
        return client.transact(partial(_async_transfer, choose()))

    return in_tasks(calling(call, target), seconds, TRANSFER_TASKS)


def _transfer(keys: list[str], tx: Transaction) -> None:
    payer, payee = keys
    balances = tx.get(payer), tx.get(payee)
    tx.put(payer, balances[0] - AMOUNT)
    tx.put(payee, balances[1] + AMOUNT)


async def _async_transfer(keys: list[str], tx: AsyncTransaction) -> None:
    payer, payee = keys
    balances = await tx.get(payer), await tx.get(payee)
    tx.put(payer, balances[0] - AMOUNT)
    tx.put(payee, balances[1] + AMOUNT)


PHASES: Final[dict[str, Callable[[Target, float], Timing]]] = {
    "transfer": partial(one_at_a_time, any_two),
    "transfer-one-tag": partial(one_at_a_time, two_of_one_tag),
    f"transfer-{TRANSFER_TASKS}-tasks": partial(from_tasks, any_two),
    f"transfer-one-tag-{TRANSFER_TASKS}-tasks": partial(from_tasks, two_of_one_tag),
}

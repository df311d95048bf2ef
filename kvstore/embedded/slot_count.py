"""The `slot_count=` of `kvstore.open`, which applies only when a store is created.

Another process may create the store first, and a running owner may be of a release that lacks the
setting. So the number is compared after the store is open, with the number that the store reports.
"""

from contextlib import closing, suppress
from copy import copy
from pathlib import Path

from kvstore.client.address import TIMEOUT_SECONDS_DEFAULT
from kvstore.client.core import ClientCore
from kvstore.client.driver import Driver
from kvstore.client.transport.sockets import SocketTransport
from kvstore.common.log import get_logger
from kvstore.common.setting_values import parse_slot_count
from kvstore.common.shared_directory import CONNECT_S, LocalAddress, SharedAddress
from kvstore.errors import BadRequest, Unavailable


def check_slot_count(slot_count: int | None) -> int | None:
    """Return the requested number of slots, if any. Raise `BadRequest` if it is not valid."""
    try:
        return None if slot_count is None else parse_slot_count(slot_count)
    except ValueError as error:
        raise BadRequest(f"slot_count={slot_count!r:.60}: {error}") from None


def ask_slot_count(owner: LocalAddress) -> int | None:
    """Ask an owner process for its store's number of slots. Return None if it does not answer."""
    if isinstance(owner, SharedAddress):  # a copy, because closing a client releases its address
        owner = copy(owner)
    core = ClientCore([owner])
    driver = Driver(core, SocketTransport(connect_timeout=CONNECT_S), TIMEOUT_SECONDS_DEFAULT)
    with closing(driver), suppress(Unavailable):
        driver.run(core.ready(driver.deadline(None)))
    return core.table.slot_count if core.table.known else None


def warn_if_ignored(directory: Path, requested: int, actual: int | None) -> None:
    """Log a warning if the store is known to have another number of slots than requested."""
    if actual not in (requested, None):
        get_logger("kvstore.embedded").warning(
            f"slot_count={requested} is ignored because the store exists",
            directory=str(directory),
            slots=actual,
            fix="leave out slot_count, or open a new directory with it and restore a backup there",
        )

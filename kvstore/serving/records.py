"""The records through which replicas, gateways and commands communicate in the store.

All keys that gateways watch begin with `PREFIX`. That prefix contains a complete ``{tag}``, so the
keys share one slot, and a gateway needs a single watch however many models there are.

==================================  ===============================================================
``replica:MODEL:ID``                a `ReplicaRecord`, for as long as the replica runs
``gateway:ID``                      a `GatewayRecord`, for as long as the gateway runs
``canary:MODEL``                    the share of the conversations that the canary gets, 0 to 1
``limits:KEY``                      the `Limits` of an access token, by the public part of the token
==================================  ===============================================================

Elsewhere:

- ``model-usage:DAY:KEY:MODEL:WHAT`` is a usage counter, by UTC day and the public part of the
  API key;
- ``model-key-name:KEY`` is the name of an access token that was revoked or has expired;
- ``model-turn:{MODEL}`` is the rollout lock, held by the replica that is changing its revision;
- ``model-trial:{MODEL}:...`` says which revisions have run or failed (`kvstore.models.aio.trials`).
"""

from typing import Any, Final
from urllib.parse import urlsplit

import msgspec

from kvstore.common import model_keys
from kvstore.common.setting_values import is_loopback

PREFIX: Final = model_keys.SERVICE
USAGE: Final = "model-usage:"
KEY_NAMES: Final = "model-key-name:"

USAGE_KEPT_S: Final = 400 * 86_400.0
"""Time to live in seconds of usage counters, and of the stored names of removed API keys."""

TTL_S: Final = 5.0
"""The record of a replica or gateway expires this many seconds after its process has died."""

EXTERNAL: Final = -1
"""The placeholder revision number of an external engine.

The replica does not start such an engine, and so does not know which files it serves.
"""


class ReplicaRecord(msgspec.Struct, frozen=True, omit_defaults=True):
    """The state that a running model replica publishes in the store.

    Attributes:
        model: The name of the model.
        url: Where gateways reach the replica.
        secret: The bearer token that gateways send, so that nobody else can use the replica.
        revision: The model revision that the replica serves; 0 while it takes no requests.
        alias: The registry alias that the replica follows, such as "canary"; empty if it follows
            the model's current revision.
        wanted: The revision that the replica should serve; 0 if it should serve nothing. None if
            the replica does not know yet, or runs a release without this field.
        index_version: The version of the model's registry entry from which the replica took
            ``wanted``; empty if unknown. It shows `promote --wait` whether the replica has seen the
            latest promotion.
        reason: Why the replica does not serve the wanted revision.
        failures: A count of its failures to serve the wanted revision, since the process started.
        names: Additional model names that the replica offers, such as LoRA adapters.
        continues: Whether its engine can continue a chat answer that another engine began.
        engine_model: The model's name in an external engine (one that the replica did not start). A
            gateway continues an interrupted answer on another replica only if both replicas report
            the same name.
        fallback: While no engine runs, the revision that the replica served last; otherwise 0. The
            registry does not delete this revision, because the replica might return to it.
        halts_rollout: Whether the wanted revision has failed to start here, so that the other
            replicas should not switch to it.
    """

    model: str
    url: str
    secret: str
    revision: int = 0
    alias: str = ""
    wanted: int | None = None
    index_version: str = ""
    reason: str = ""
    failures: int = 0
    names: tuple[str, ...] = ()
    continues: bool = False
    engine_model: str = ""
    fallback: int = 0
    halts_rollout: bool = False

    @property
    def has_tls(self) -> bool:
        """Whether the replica listens with TLS."""
        return self.url.startswith("https:")

    @property
    def is_on_loopback(self) -> bool:
        """Whether requests to the replica stay on the gateway's machine."""
        try:
            return is_loopback(urlsplit(self.url).hostname or "")
        except ValueError:
            return False

    @property
    def has_failed(self) -> bool:
        """Whether the replica's last attempt to load its target model revision (`wanted`) failed.

        False again once a retry has begun.
        """
        return self.reason.startswith(("failed:", "refused:"))


class GatewayRecord(msgspec.Struct, frozen=True):
    """The record that a running model gateway writes to the store to announce its URL."""

    url: str


class Limits(msgspec.Struct, frozen=True):
    """The rate limits of an API key, per minute. None means unlimited."""

    requests: int | None = None
    tokens: int | None = None


replica_key: Final = model_keys.replica_key


def gateway_key(gateway: str) -> str:
    """Return the store key under which the model gateway with this name announces itself."""
    return f"{PREFIX}gateway:{gateway}"


def limits_key(token: str) -> str:
    """Return the name of the store record that holds an API key's rate limits.

    ``token`` is the public (non-secret) part of the API key.
    """
    return f"{PREFIX}limits:{token}"


def rollout_lock_key(model: str) -> str:
    """Return the key of the lock that a replica holds while it changes its revision."""
    return f"model-turn:{{{model}}}"


def usage_key(day: str, caller: str, model: str, what: str) -> str:
    """Return the key of a usage counter.

    Args:
        day: The UTC date, such as ``2025-01-31``.
        caller: The public part of the API key.
        model: The name of the model.
        what: The quantity counted: ``requests``, ``prompt_tokens``, ``answer_tokens``,
            ``streams`` (the number of streamed responses), or ``first_text_ms``,
            which is the time to the first token, summed over all streamed responses.
    """
    return f"{USAGE}{day}:{caller}:{model}:{what}"


def read[T](kind: type[T], stored: Any) -> T | None:
    """Convert a value from the store to the record type ``kind``.

    Return None if the value is missing, or has a format that this release cannot read.
    """
    try:
        return msgspec.convert(stored, kind)
    except msgspec.ValidationError:
        return None

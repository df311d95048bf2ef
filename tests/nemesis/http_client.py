"""A client with the library's methods that uses plain HTTP, like a program that calls `curl`.

It keeps one connection to one node and connects to the next node when that connection breaks. It
repeats a write only with an `Idempotency-Key`, which half of the writes have. It uses the standard
library's HTTP client because that never repeats a request by itself.

Behind a load balancer it makes no `Idempotency-Key`, which would hide the load balancer's
repetitions. Half of its bodies are chunked.
"""

import http.client
import json
import select
import time
import uuid
from collections.abc import Callable, Iterable, Mapping
from pathlib import Path
from random import Random
from typing import Any, Final, NamedTuple
from urllib.parse import quote, urlencode

from kvstore.errors import (
    CorruptValue,
    DeadlineExceeded,
    KVError,
    OutcomeUnknown,
    Overloaded,
    PartialFailure,
    Unavailable,
    VersionConflict,
    WrongType,
)
from kvstore.security.tls import client_context

CONNECT_S: Final = 1.0
GRACE_S: Final = 1.5
"""Wait this much longer than the node's own time limit before giving up on the answer."""

OWN_KEY: Final = "own:"
"""The prefix of this client's keys, which no operation id from a node has."""

PAUSE_S: Final = 0.05
LOST: Final = (OSError, http.client.HTTPException)


class Answer(NamedTuple):
    """A response with its decoded JSON document."""

    status: int
    document: Any
    version: str
    repeated: bool = False
    """Whether an earlier attempt got no answer."""


class HttpClient:
    """Operations on a cluster by HTTP, for one thread.

    Args:
        addresses: ``host:port`` of each node's HTTP port.
        timeout: Seconds for a call.
        rng: Draws the order of the nodes, and which requests have an `Idempotency-Key`.
        certs: The folder with ``ca.crt`` and ``token``, if the address is a load balancer's.
    """

    def __init__(
        self, addresses: list[str], timeout: float, rng: Random, certs: Path | None = None
    ) -> None:
        self._is_balanced = certs is not None
        self._tls = None if certs is None else client_context(certs)
        self._login = {}
        if certs is not None:
            self._login["Authorization"] = f"Bearer {(certs / 'token').read_text().strip()}"
        self._addresses = rng.sample(addresses, len(addresses))
        self._timeout = timeout
        self._rng = rng
        self._connection: http.client.HTTPConnection | None = None

    def close(self) -> None:
        """Close the connection."""
        if self._connection is not None:
            self._connection.close()
            self._connection = None

    # -- the operations ----------------------------------------------------------------------

    def put(
        self,
        key: str,
        value: Any,
        *,
        ttl: float | str | None = None,
        if_version: str | None = None,
        if_absent: bool = False,
        operation_id: str | None = None,
    ) -> str:
        headers = {"Content-Type": "application/json"}
        if if_version is not None:
            headers["If-Match"] = f'"{if_version}"'
        if if_absent:
            headers["If-None-Match"] = "*"
        parameters = {} if ttl is None else {"ttl": ttl if isinstance(ttl, str) else f"{ttl:g}"}
        body = json.dumps(value).encode()
        answer = self._write("PUT", _path(key), parameters, headers, body, operation_id)
        return answer.version

    def get_entry(self, key: str) -> Entry | None:
        answer = self._read("GET", _path(key))
        return None if answer.status == 404 else Entry(answer.document, answer.version)

    def delete(
        self, key: str, *, if_version: str | None = None, operation_id: str | None = None
    ) -> bool:
        headers = {} if if_version is None else {"If-Match": f'"{if_version}"'}
        answer = self._write("DELETE", _path(key), {}, headers, b"", operation_id)
        if answer.status == 404 and if_version is not None:
            raise VersionConflict("there is no such key", None)
        return answer.status == 204

    def incr(self, key: str, by: int, *, operation_id: str | None = None) -> int:
        parameters = {"by": str(by)}
        answer = self._write("POST", f"{_path(key)}/incr", parameters, {}, b"", operation_id)
        return int(answer.document)

    def touch(self, key: str, ttl: float | None, *, operation_id: str | None = None) -> bool:
        parameters = {"ttl": "never" if ttl is None else f"{ttl:g}"}
        answer = self._write("POST", f"{_path(key)}/touch", parameters, {}, b"", operation_id)
        return answer.status == 204

    def update(self, key: str, change: Callable[[Any], Any]) -> Any:
        deadline = time.monotonic() + self._timeout
        while True:
            entry = self.get_entry(key)
            value = change(None if entry is None else entry.value)
            version = None if entry is None else entry.version
            try:
                if entry is None:
                    self.put(key, value, if_absent=True)
                else:
                    self.put(key, value, ttl="keep", if_version=version)
            except VersionConflict as conflict:
                if time.monotonic() > deadline:  # the library raises the same error
                    raise DeadlineExceeded("conflicts lasted until the timeout") from conflict
                continue
            return value

    def batch(
        self,
        puts: Mapping[str, Any],
        *,
        deletes: Iterable[str] = (),
        ttl: float | None = None,
        operation_id: str | None = None,
    ) -> str:
        document = {"operations": [*_deletes(deletes), *_puts(puts, ttl)], "atomic": True}
        answer = self._batch(document, operation_id)
        return str(answer.document["results"][0]["version"])

    def put_many(self, items: Mapping[str, Any]) -> None:
        self._each(_puts(items))

    def delete_many(self, keys: Iterable[str]) -> None:
        self._each(_deletes(keys))

    def _each(self, operations: list[dict[str, Any]]) -> None:
        keys = [operation["key"] for operation in operations]
        try:
            answer = self._batch({"operations": operations}, None)
        except KVError as error:
            raise PartialFailure(str(error), dict.fromkeys(keys, error)) from error
        errors: dict[str | bytes, KVError] = {}
        for key, result in zip(keys, answer.document["results"], strict=True):
            if result["status"] not in (200, 204, 404):
                refused = _error(result["status"], result)
                if answer.repeated and isinstance(refused, Unavailable):
                    refused = OutcomeUnknown(f"{refused}, and an attempt before was lost", "")
                errors[key] = refused
        if errors:
            raise PartialFailure("some were not carried out", errors)

    def get_many(self, keys: list[str]) -> dict[str, Any]:
        document = {"operations": [{"op": "get", "key": key} for key in keys]}
        headers = {"Content-Type": "application/json"}
        answer = self._read("POST", "/v1/batch", {}, headers, json.dumps(document).encode())
        found = {}
        for key, result in zip(keys, answer.document["results"], strict=True):
            if result["status"] == 200:
                found[key] = result["value"]
            elif result["status"] != 404:
                raise PartialFailure("some were not read", {key: _error(result["status"], result)})
        return found

    def listing(self, prefix: str) -> dict[str, Any]:
        found: dict[str, Any] = {}
        parameters = {"prefix": prefix, "values": "1"}
        while True:
            document = self._read("GET", "/v1/kv", parameters).document
            for entry in document["entries"]:
                if "problem" in entry:
                    raise CorruptValue(entry["problem"]["detail"])
                found[entry["key"]] = entry["value"]
            if document["next"] is None:
                return found
            parameters["cursor"] = document["next"]

    # -- requests ----------------------------------------------------------------------------

    def _batch(self, document: Any, operation_id: str | None) -> Answer:
        headers = {"Content-Type": "application/json"}
        body = json.dumps(document).encode()
        return self._write("POST", "/v1/batch", {}, headers, body, operation_id)

    def _read(
        self,
        method: str,
        path: str,
        parameters: Mapping[str, str] | None = None,
        headers: Mapping[str, str] | None = None,
        body: bytes = b"",
    ) -> Answer:
        """Send a read until a node answers."""
        try:
            return self._ask(method, path, parameters or {}, headers or {}, body, again=True)
        except OutcomeUnknown as unknown:
            raise Unavailable(str(unknown)) from unknown

    def _write(
        self,
        method: str,
        path: str,
        parameters: Mapping[str, str],
        headers: Mapping[str, str],
        body: bytes,
        operation_id: str | None,
    ) -> Answer:
        """Send a write once, or until a node answers if it has an `Idempotency-Key`.

        When a node refuses a repeated write, an earlier attempt may have succeeded. For an
        operation id from a node, the node must say so itself. For a key from this client, only the
        client knows of the earlier attempt.
        """
        if operation_id == "":
            raise OutcomeUnknown("a request without a key cannot be settled", "")
        own = operation_id or ""
        if not own and not self._is_balanced and self._rng.random() < 0.5:
            own = f"{OWN_KEY}{uuid.UUID(int=self._rng.getrandbits(128))}"
        named = dict(headers) | ({"Idempotency-Key": own} if own else {})
        try:
            return self._ask(method, path, parameters, named, body, again=bool(own))
        except OutcomeUnknown as unknown:
            raise OutcomeUnknown(str(unknown), own or unknown.operation_id) from unknown
        except Unavailable as error:
            if operation_id is None:
                raise
            may_have_missed_the_nodes = self._is_balanced or isinstance(error, DeadlineExceeded)
            if own.startswith(OWN_KEY) or may_have_missed_the_nodes:
                raise OutcomeUnknown(str(error), own) from error
            raise KVError(f"{own} may have happened, and its repetition got: {error}") from error

    def _ask(
        self,
        method: str,
        path: str,
        parameters: Mapping[str, str],
        headers: Mapping[str, str],
        body: bytes,
        *,
        again: bool,
    ) -> Answer:
        deadline = time.monotonic() + self._timeout
        lost: Exception | None = None
        while (left := deadline - time.monotonic()) > 0.01:
            try:
                connection = self._connected(left)
            except OSError:
                time.sleep(PAUSE_S)
                continue
            query = urlencode({**parameters, "timeout": f"{left:.3f}"}, quote_via=quote)
            sent = iter([body]) if body and self._rng.random() < 0.5 else body or None
            try:
                connection.request(method, f"{path}?{query}", sent, {**headers, **self._login})
                response = connection.getresponse()
                raw = response.read()
            except LOST as error:
                self._next_node()
                lost = error
                if not again:
                    raise OutcomeUnknown(f"the connection broke: {error!r}", "") from error
                continue
            is_from_load_balancer = response.headers.get_content_type() == "text/html"
            if is_from_load_balancer and response.status in (502, 504):
                raise OutcomeUnknown(f"the load balancer answered with {response.status}", "")
            document = json.loads(raw) if raw and not is_from_load_balancer else None
            if response.status in (200, 201, 204, 404):
                version = (response.headers["ETag"] or "").strip('"')
                return Answer(response.status, document, version, repeated=lost is not None)
            reported = _error(response.status, document)
            if lost is not None and isinstance(reported, Unavailable):
                raise OutcomeUnknown(f"{reported}, after {lost!r}", "")
            raise reported
        if lost is not None:
            raise OutcomeUnknown(f"no node answered: {lost!r}", "")
        raise DeadlineExceeded("no node could be connected to")

    def _connected(self, seconds: float) -> http.client.HTTPConnection:
        if self._connection is not None and _is_over(self._connection):
            self.close()
        if self._connection is None:
            host, _, port = self._addresses[0].rpartition(":")
            # Without a next address, giving up early would only pile up abandoned TLS handshakes.
            limit = seconds if self._is_balanced else min(seconds, CONNECT_S)
            connection = (
                http.client.HTTPSConnection(host, int(port), timeout=limit, context=self._tls)
                if self._tls
                else http.client.HTTPConnection(host, int(port), timeout=limit)
            )
            try:
                connection.connect()
            except OSError:
                self._next_node()
                raise
            self._connection = connection
        self._connection.sock.settimeout(seconds + GRACE_S)
        return self._connection

    def _next_node(self) -> None:
        self.close()
        self._addresses.append(self._addresses.pop(0))


class Entry(NamedTuple):
    """A value and its version."""

    value: Any
    version: str


def _is_over(connection: http.client.HTTPConnection) -> bool:
    """Whether the node has closed an idle connection; no other data can arrive on it."""
    return connection.sock is None or bool(select.select([connection.sock], [], [], 0)[0])


def _path(key: str) -> str:
    return f"/v1/kv/{quote(key, safe='')}"


def _puts(items: Mapping[str, Any], ttl: float | None = None) -> list[dict[str, Any]]:
    return [
        {"op": "put", "key": key, "value": value, "ttl": ttl or 0} for key, value in items.items()
    ]


def _deletes(keys: Iterable[str]) -> list[dict[str, Any]]:
    return [{"op": "delete", "key": key} for key in keys]


def _error(status: int, document: Any) -> KVError:
    """Convert a problem document to the library's error."""
    detail = document.get("detail", "") if isinstance(document, dict) else ""
    match status, document.get("type", "") if isinstance(document, dict) else "":
        case 412, _:
            return VersionConflict(detail, document.get("current"))
        case 400, "/problems/wrong-type":
            return WrongType(detail)
        case 500, "/problems/corrupt-value":
            return CorruptValue(detail)
        case 429, _:
            return Overloaded(detail, 1.0)
        case 503, _:
            return Unavailable(detail)
        case 504, _:
            return OutcomeUnknown(detail, document.get("operation_id", ""))
        case _:
            return KVError(f"answered with {status}: {document}")

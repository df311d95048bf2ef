"""OpenTelemetry spans for the calls of both clients, by the semantic conventions for databases.

``opentelemetry-instrument`` finds `RingkvInstrumentor` through an entry point. It wraps the public
methods of the client classes. Nothing else imports this module, so tracing is free when it is off.

A span never has a value, and has a key only on request. Error messages quote both, so a failed span
has only the type of the error.
"""

import inspect
import os
from asyncio import CancelledError
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial, wraps
from inspect import iscoroutinefunction
from itertools import count
from typing import Any, Final, NamedTuple

from opentelemetry import context, trace
from opentelemetry.instrumentation.instrumentor import BaseInstrumentor
from opentelemetry.instrumentation.utils import is_instrumentation_enabled

import kvstore
from kvstore.client import AsyncClient, Client
from kvstore.client.large_values.async_files import Opening
from kvstore.client.typed import MISSING
from kvstore.common.setting_values import split_address
from kvstore.common.shared_directory import LocalAddress
from kvstore.errors import VersionConflict

__all__ = ["RingkvInstrumentor"]

_KEYS_VARIABLE: Final = "OTEL_PYTHON_RINGKV_CAPTURE_KEYS"
_ATTEMPTS: Final = "ringkv.transaction.attempts"

_OPERATIONS: Final = {
    **dict.fromkeys(
        ("get", "get_entry", "put", "delete", "incr", "touch", "update", "open"), "key"
    ),
    **dict.fromkeys(
        ("scan", "scan_entries", "scan_page", "scan_level", "count", "delete_prefix"), "prefix"
    ),
    **dict.fromkeys(("get_many", "put_many", "delete_many", "batch", "transact"), ""),
}
"""The traced methods, each with its first parameter if that is a key or a prefix."""

_BATCHES: Final = {"batch": "puts", "put_many": "items", "get_many": "keys", "delete_many": "keys"}
"""The methods that send one operation for each key, each with its first parameter."""

_RETRY_CONFLICTS: Final = ("transact", "update")
"""Methods for which `VersionConflict` is a failure. For the others it answers a condition."""

_Method = Callable[..., Any]

_as_current: Final = partial(trace.use_span, record_exception=False, set_status_on_exception=False)


class RingkvInstrumentor(BaseInstrumentor):  # type: ignore[misc]
    """Traces the calls of all clients of this process, from ``instrument()`` to ``uninstrument()``.

    ``instrument`` accepts ``tracer_provider`` and ``capture_keys``.
    """

    def instrumentation_dependencies(self) -> tuple[str, ...]:
        """Return no requirements, because this class is part of the library that it traces."""
        return ()

    def _instrument(self, **options: Any) -> None:
        tracer = trace.get_tracer(__name__, kvstore.__version__, options.get("tracer_provider"))
        by_environment = os.environ.get(_KEYS_VARIABLE, "").lower() == "true"
        capture_keys = options.get("capture_keys", by_environment)
        self._originals = {
            (cls, name): getattr(cls, name) for cls in (Client, AsyncClient) for name in _OPERATIONS
        }
        for (cls, name), method in self._originals.items():
            operation = _Operation(name, method, tracer, _OPERATIONS[name] if capture_keys else "")
            setattr(cls, name, wraps(method)(_wrapper(operation)))

    def _uninstrument(self, **options: Any) -> None:
        for (cls, name), method in self._originals.items():
            setattr(cls, name, method)


class _Operation(NamedTuple):
    """A traced method."""

    name: str
    method: _Method
    tracer: trace.Tracer
    captured: str
    """The parameter that spans record; empty for none."""


def _wrapper(operation: _Operation) -> _Method:
    """Return the function that replaces a method. It is a coroutine function if the method is."""

    def traced(client: Client | AsyncClient, /, *args: Any, **kwargs: Any) -> Any:
        call = _Call(operation, client, args, kwargs)
        if not call.is_traced():
            return call.invoke()
        if operation.name in ("scan", "scan_entries"):
            pairs = call.invoke()  # checks the arguments now, and reads during the iteration
            return call.iterate(pairs) if isinstance(client, Client) else call.iterate_async(pairs)
        if isinstance(client, Client):
            return call.run()
        return Opening(call.run_async()) if operation.name == "open" else call.run_async()

    async def traced_async(client: AsyncClient, /, *args: Any, **kwargs: Any) -> Any:
        return await traced(client, *args, **kwargs)

    if not iscoroutinefunction(operation.method):
        return traced
    if operation.name == "open":  # its result must also work with `async with`
        inspect.markcoroutinefunction(traced)
        return traced
    return traced_async


class _Call:
    """One call of a traced method."""

    def __init__(
        self,
        operation: _Operation,
        client: Client | AsyncClient,
        args: tuple[Any, ...],
        kwargs: dict[str, Any],
    ) -> None:
        self._operation = operation
        self._client = client
        self._args = list(args)
        self._kwargs = kwargs
        self._parent = context.get_current()

    def is_traced(self) -> bool:
        # A `get` with a type calls `get` again, with the default `MISSING`.
        is_internal = len(self._args) > 1 and self._args[1] is MISSING
        return not is_internal and is_instrumentation_enabled()

    def invoke(self) -> Any:
        return self._operation.method(self._client, *self._args, **self._kwargs)

    def run(self) -> Any:
        with self._span() as span, _as_current(span):
            return self.invoke()

    async def run_async(self) -> Any:
        with self._span() as span, _as_current(span):
            return await self.invoke()

    # A scan's span is never the current one: the caller's code runs between the pairs, and an
    # abandoned generator may be closed in another context.

    def iterate(self, pairs: Iterator[Any]) -> Iterator[Any]:
        with self._span():
            yield from pairs

    async def iterate_async(self, pairs: AsyncIterator[Any]) -> AsyncIterator[Any]:
        with self._span():
            async for pair in pairs:
                try:
                    yield pair
                except CancelledError:  # an ending event loop closes an abandoned scan this way
                    return

    @contextmanager
    def _span(self) -> Iterator[trace.Span]:
        name, tracer = self._operation.name, self._operation.tracer
        span = tracer.start_span(name, self._parent, trace.SpanKind.CLIENT, self._attributes())
        if name == "transact" and self._args:
            self._args[0] = _counting_attempts(self._args[0], span)
        elif name == "transact" and "function" in self._kwargs:
            self._kwargs["function"] = _counting_attempts(self._kwargs["function"], span)
        try:
            yield span
        except GeneratorExit:  # the caller has left a scan early
            raise
        except BaseException as error:
            if name in _RETRY_CONFLICTS or not isinstance(error, VersionConflict):
                span.set_attribute("error.type", type(error).__qualname__)
                span.set_status(trace.StatusCode.ERROR)
            raise
        finally:
            span.end()

    def _attributes(self) -> dict[str, str | int]:
        attributes: dict[str, str | int] = {
            "db.system.name": "ringkv",
            "db.operation.name": self._operation.name,
        }
        for address in self._client._core.table.seeds[:1]:
            if not isinstance(address, LocalAddress):
                with suppress(ValueError):  # a store in this process has no port
                    attributes["server.address"], attributes["server.port"] = split_address(address)
        if parameter := _BATCHES.get(self._operation.name):
            with suppress(TypeError):  # an iterator has no length, and must not be consumed here
                size = len(self._first_argument(parameter)) + len(self._kwargs.get("deletes", ()))
                if size != 1:  # by the conventions, a single operation is not a batch
                    attributes["db.operation.batch.size"] = size
        if parameter := self._operation.captured:
            key = self._first_argument(parameter)
            if isinstance(key, str):  # exporters fail on lone surrogates
                key = key.encode(errors="backslashreplace")
            if isinstance(key, bytes):
                attributes[f"ringkv.{parameter}"] = key.decode(errors="backslashreplace")
        return attributes

    def _first_argument(self, name: str) -> Any:
        return self._args[0] if self._args else self._kwargs.get(name)


def _counting_attempts(function: _Method, span: trace.Span) -> _Method:
    """Wrap a transaction's function, so that the span has the number of its runs."""
    span.set_attribute(_ATTEMPTS, 0)
    attempts = count(1)

    @wraps(function, updated=())
    def counted(tx: object) -> Any:
        span.set_attribute(_ATTEMPTS, next(attempts))
        return function(tx)

    return counted

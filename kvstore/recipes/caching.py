"""The decorator `cached`. `kvstore.recipes.aio.cache` has what it does in the store."""

from __future__ import annotations

import asyncio
import inspect
import sys
from functools import cache, partial, wraps
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any, ParamSpec, TypeVar, cast, get_type_hints

from kvstore.client import AsyncClient
from kvstore.client.lowlevel import check_seconds, put_operation, seconds_of
from kvstore.errors import BadRequest
from kvstore.names import name_text
from kvstore.recipes.aio.cache import AsyncCache
from kvstore.recipes.cache_keys import cache_key, full_name
from kvstore.recipes.cache_results import Results
from kvstore.recipes.sync.cache import Cache

if TYPE_CHECKING:
    from collections.abc import Callable

    from kvstore.client import Client
    from kvstore.client.lowlevel import Seconds
    from kvstore.names import Name

P = ParamSpec("P")
T = TypeVar("T")


def cached(
    client: Client | AsyncClient,
    *,
    ttl: Seconds,
    name: Name | None = None,
    key: Callable[..., object] | None = None,
    type: Any = None,  # noqa: A002 - as in `Client.get`
    timeout: float | None = None,
) -> Callable[[Callable[P, T]], Callable[P, T]]:
    """Cache the results of a function, blocking or ``async def``, for all processes.

    If a result is missing, one caller in the whole cluster runs the function, and the others wait
    for it (no cache stampede). If the function raises, or its process dies, the next caller runs
    it. Errors are not cached. If the store fails, the function runs without it, and a warning is
    logged. The keys begin with ``cache:NAME:`` and expire; deleting them clears the cache.

    Results are typed values, and come back as the return annotation says. A result that cannot be
    stored, or would come back as something else, is returned uncached, with a warning.

    Args:
        client: Any client of the cluster; for a blocking function, a blocking one.
        ttl: Seconds for which a result is used.
        name: Functions of the same name share their results. By default it is the module and the
            name of the function, so give closures that compute different things their own.
        key: Gets the arguments of each call, and returns what the result depends on. By default
            that is all of them: plain and typed values, dates, UUIDs, enums and paths.
        type: The type of the results, in place of the return annotation.
        timeout: Seconds for each request to the cluster; None is the client's timeout.

    Raises:
        BadRequest: the function cannot be cached like this. A call raises it for an argument of
            another type, such as ``self`` or a connection, unless there is a ``key``.
    """
    seconds = seconds_of(ttl)
    if not isinstance(seconds, int | float):
        raise BadRequest(f"the ttl of a cache is seconds or a timedelta, not {ttl!r:.60}")
    check_seconds(timeout, 1.0, "timeout")
    given = None if type is None else Results(type)

    def decorate(function: Callable[P, T]) -> Callable[P, T]:
        text = _name_of(function) if name is None else name_text(name)
        put_operation(cache_key(text, ()), None, seconds, None, "", if_absent=False)  # checks both
        if inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function):
            raise BadRequest(f"{text} is a generator, which cannot be cached: return a list")
        signature = _signature(function)

        def key_of(args: Any, kwargs: Any) -> str:
            if key is not None:
                return cache_key(text, key(*args, **kwargs))
            bound = signature.bind(*args, **kwargs)
            bound.apply_defaults()
            return cache_key(text, bound.arguments)

        @cache  # at the first call: the annotation may name a class that is defined later
        def store(kind: Any, through: Any) -> Any:
            results = given or _annotated_results(function, signature.return_annotation)
            return kind(through, text, results, seconds, timeout)

        if inspect.iscoroutinefunction(function):
            through = client if isinstance(client, AsyncClient) else _InThreads(client)

            @wraps(function)
            async def call_async(*args: P.args, **kwargs: P.kwargs) -> Any:
                compute = partial(function, *args, **kwargs)
                return await store(AsyncCache, through).get(key_of(args, kwargs), compute)

            return cast("Callable[P, T]", call_async)
        if isinstance(client, AsyncClient):
            raise BadRequest(f"{text} is no async def: cache it with a client of kvstore.connect")

        @wraps(function)
        def call(*args: P.args, **kwargs: P.kwargs) -> Any:
            compute = partial(function, *args, **kwargs)
            return store(Cache, client).get(key_of(args, kwargs), compute)

        return call

    return decorate


class _InThreads:
    """A blocking client whose methods are awaited, so that they don't block the event loop."""

    def __init__(self, client: Client) -> None:
        self._client = client

    def __getattr__(self, method: str) -> Any:
        return partial(asyncio.to_thread, getattr(self._client, method))


def _name_of(function: Callable[..., object]) -> str:
    if getattr(function, "__name__", "<lambda>") == "<lambda>":
        raise BadRequest(f"{function!r:.80} has no name of its own: give `cached` a name=")
    if inspect.ismethod(function):
        raise BadRequest(
            f"{full_name(function)} is a bound method, and all objects would share its results: "
            "give `cached` a name= for this object"
        )
    return full_name(function)


def _signature(function: Callable[..., object]) -> inspect.Signature:
    if sys.version_info >= (3, 14):  # annotations may name what only a type checker imports
        from annotationlib import Format

        return inspect.signature(function, annotation_format=Format.FORWARDREF)
    return inspect.signature(function)


def _annotated_results(function: Callable[..., object], annotation: Any) -> Results:
    """Convert results as their annotation says; without a usable one they are plain values."""
    if annotation is inspect.Signature.empty:
        return Results(None)
    alone = SimpleNamespace(__annotations__={"return": annotation})
    names = getattr(inspect.unwrap(function), "__globals__", {})
    try:
        return Results(get_type_hints(alone, names, include_extras=True)["return"])
    except (NameError, AttributeError, SyntaxError, TypeError, BadRequest):
        return Results(None)

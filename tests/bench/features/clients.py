"""Clients for HTTP, the command line and the Redis protocol, with the methods of `Client`."""

import json
import pickle
import subprocess
import sys
from collections.abc import Iterable, Iterator
from contextlib import closing, contextmanager
from http.client import HTTPConnection
from itertools import islice
from typing import Any, Final
from urllib.parse import quote, urlencode

from kvstore.cli.local.local_cluster import HOST
from tests.bench.common.loops import PhaseFailed

PAGE: Final = 1_000
"""Keys in one request: the most that HTTP allows."""
MSET_KEYS: Final = 5_000
"""Keys in one MSET, below the limit of the gateway."""
_JSON: Final = {"Content-Type": "application/json"}


class Http:
    """One connection of `http.client` to a node."""

    def __init__(self, port: int) -> None:
        self._port = port
        self._connection = HTTPConnection(HOST, port)
        self.close = self._connection.close

    def request(self, method: str, path: str, body: Any = None, **headers: str) -> bytes:
        """Send a request, and return the body of its successful response."""
        self._connection.request(method, path, body, headers)
        response = self._connection.getresponse()
        answer = response.read()
        if response.status >= 300:
            raise PhaseFailed(f"{method} {path}: {response.status} {answer!r}")
        return answer

    @staticmethod
    def path(key: str) -> str:
        """Return the path of a key."""
        return f"/v1/kv/{quote(key, safe='')}"

    def get(self, key: str) -> Any:
        return json.loads(self.request("GET", self.path(key)))

    def put(self, key: str, value: Any, *, ttl: int | None = None) -> None:
        query = f"?ttl={ttl}" if ttl else ""
        self.request("PUT", self.path(key) + query, json.dumps(value).encode(), **_JSON)

    def delete(self, key: str) -> None:
        self.request("DELETE", self.path(key))

    def incr(self, key: str) -> int:
        return int(self.request("POST", f"{self.path(key)}/incr"))

    def operations(self, operations: list[dict[str, Any]], *, atomic: bool = False) -> list[Any]:
        """Send batches, and return the result of each operation."""
        results = []
        for first in range(0, len(operations), PAGE):
            body = json.dumps({"atomic": atomic, "operations": operations[first : first + PAGE]})
            answer = self.request("POST", "/v1/batch", body.encode(), **_JSON)
            results += json.loads(answer)["results"]
        return results

    def get_many(self, keys: list[str]) -> dict[str, Any]:
        results = self.operations([{"op": "get", "key": key} for key in keys])
        return {key: result.get("value") for key, result in zip(keys, results, strict=True)}

    def put_many(self, pairs: dict[str, Any], *, atomic: bool = False) -> None:
        puts = [{"op": "put", "key": key, "value": value} for key, value in pairs.items()]
        self.operations(puts, atomic=atomic)

    def batch(self, pairs: dict[str, Any]) -> None:
        self.put_many(pairs, atomic=True)

    def listing(self, **query: object) -> Any:
        """Return one page of keys."""
        return json.loads(self.request("GET", f"/v1/kv?{urlencode(query)}"))

    def scan(self, prefix: str, *, ordered: bool = False, limit: int | None = None) -> list[Any]:
        query = {"prefix": prefix, "values": 1, "ordered": int(ordered), "limit": limit or PAGE}
        pages = [self.listing(**query)]
        while pages[-1]["next"] and not limit:
            pages.append(self.listing(**query, cursor=pages[-1]["next"]))
        return [(entry["key"], entry["value"]) for page in pages for entry in page["entries"]]

    @contextmanager
    def watch(self, prefix: str) -> Iterator[Iterator[Any]]:
        with closing(HTTPConnection(HOST, self._port)) as connection:
            connection.request("GET", f"/v1/watch?{urlencode({'prefix': prefix})}")
            with connection.getresponse() as lines:
                messages = (json.loads(line[5:]) for line in lines if line.startswith(b"data:"))
                next(messages)  # the watch has started
                yield (event for message in messages for event in message)


class Command:
    """The command `kvstore`, in a new process for each call."""

    def __init__(self, url: str) -> None:
        self._command = [sys.executable, "-m", "kvstore", "--url", url]

    def run(self, *arguments: object) -> str:
        """Run a subcommand, and return its output."""
        return _output([*self._command, *map(str, arguments)])

    def get(self, key: str) -> str:
        return self.run("get", key)

    def put(self, key: str, value: str, *, ttl: int | None = None) -> None:
        self.run("put", key, value, *(["--ttl", ttl] if ttl else []))

    def delete(self, key: str) -> None:
        self.run("delete", key)

    def incr(self, key: str) -> int:
        return int(self.run("incr", key))

    def delete_prefix(self, prefix: str) -> None:
        self.run("delete", "--prefix", prefix, "--yes")

    def scan(self, prefix: str, *, ordered: bool = False, limit: int | None = None) -> list[Any]:
        options = [*(["--ordered"] if ordered else []), *(["--limit", limit] if limit else [])]
        entries = map(json.loads, self.run("scan", prefix, "-o", "json", *options).splitlines())
        return [(entry["key"], entry["value"]) for entry in entries]

    @contextmanager
    def watch(self, prefix: str, limit: int) -> Iterator[Iterable[str]]:
        command = [*self._command, "watch", prefix, "-o", "name", "--limit", str(limit)]
        pipe = subprocess.PIPE
        with subprocess.Popen(command, stdout=pipe, stderr=subprocess.STDOUT, text=True) as process:
            assert process.stdout is not None
            try:
                process.stdout.readline()  # the watch has started
                yield process.stdout
            finally:
                process.kill()


class Resp:
    """redis-py with hiredis, for Redis and for our gateway. Values other than text are pickled."""

    def __init__(self, port: int, database: int = 0) -> None:
        from redis import Redis

        self.port = port
        self.redis = Redis(HOST, port, database, socket_timeout=None)
        self.close, self.delete, self.incr = self.redis.close, self.redis.delete, self.redis.incr
        self.batch = self.redis.mset

    def get(self, key: str, *, type: object = None) -> Any:  # noqa: A002 - as in `Client`
        stored = self.redis.get(key)
        return stored and (pickle.loads(stored) if type else stored.decode())

    def put(self, key: str, value: Any, *, ttl: int | None = None) -> None:
        self.redis.set(key, value if isinstance(value, str) else pickle.dumps(value), ex=ttl)

    def get_many(self, keys: list[str]) -> dict[str, Any]:
        values = self.redis.mget(keys)
        return {key: value.decode() for key, value in zip(keys, values, strict=True) if value}

    def put_many(self, pairs: dict[str, Any]) -> None:
        items = iter(pairs.items())
        while part := dict(islice(items, MSET_KEYS)):
            self.batch(part)

    def scan(self, prefix: str) -> Iterator[Any]:
        for keys in self._pages(prefix):
            yield from self.get_many(keys).items()

    def count(self, prefix: str) -> int:
        return sum(map(len, self._pages(prefix)))

    def delete_prefix(self, prefix: str) -> None:
        for keys in self._pages(prefix):
            self.redis.delete(*keys)

    def _pages(self, prefix: str) -> Iterator[list[str]]:
        keys = (key.decode() for key in self.redis.scan_iter(f"{prefix}*", count=PAGE))
        return iter(lambda: [*islice(keys, PAGE)], [])


class RedisCli:
    """The command `redis-cli`, in a new process for each call."""

    def __init__(self, port: int) -> None:
        self._command = ["redis-cli", "-h", HOST, "-p", str(port)]

    def get(self, key: str) -> str:
        return _output([*self._command, "get", key])

    def put(self, key: str, value: str, *, ttl: int | None = None) -> None:
        _output([*self._command, "set", key, value, *(["ex", str(ttl)] if ttl else [])])

    def delete(self, key: str) -> None:
        _output([*self._command, "del", key])

    def incr(self, key: str) -> int:
        return int(_output([*self._command, "incr", key]))


def _output(command: list[str]) -> str:
    ended = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, text=True)
    if ended.returncode:
        raise PhaseFailed(f"the command ended with status {ended.returncode}: {ended.stderr}")
    return ended.stdout.rstrip("\n")

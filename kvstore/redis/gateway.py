"""What all connections of a gateway share: the cluster, the databases, scripts and cursors.

A gateway never uses credentials of its own. A client's password is used as its access token, and a
client without a password reaches the cluster unauthenticated. So the nodes decide what each client
may do, and for how long.
"""

import asyncio
import secrets
from collections.abc import Callable, Iterable
from hashlib import sha1
from typing import Final, Protocol

from kvstore.client.lowlevel import Target
from kvstore.common.redis_keys import DATABASES_MAX, HEAD, main_tag_of, tag_of
from kvstore.common.tasks import shielded, start_awaited, start_restarting
from kvstore.errors import AuthError, KVError
from kvstore.redis.errors import RedisError
from kvstore.redis.execution.database import Database
from kvstore.redis.execution.partition import Partition
from kvstore.redis.execution.subscriptions import Subscriptions
from kvstore.redis.lua.process import Processes
from kvstore.redis.storage.cursors import CACHED_BYTES_MAX, BoundedCache, Cursors
from kvstore.redis.storage.key_counts import KeyCounts
from kvstore.redis.storage.store import Store, unless_forbidden

SCRIPTS_MAX: Final = 1_000

CHECK_S: Final = 1.0
"""How often a gateway asks whether the tokens of its clients are still valid, and whether the
layouts of its databases have changed."""


class Realm:
    """The gateway's state for one access token: cluster client, databases, scripts and cursors.

    Args:
        target: The cluster, with that token as credentials.
        spread: The numbers of the databases whose keys are spread over all nodes.
        all_subscriptions: A function that returns the subscriptions of all realms of the gateway.
    """

    def __init__(
        self,
        target: Target,
        spread: frozenset[int],
        all_subscriptions: Callable[[], Iterable[Subscriptions]],
    ) -> None:
        self.store: Final = Store(target)
        self._id = secrets.token_bytes(8)
        """Random id of this realm, used to recognise the notifications that it wrote itself."""
        self._spread = spread
        self._databases: dict[int, Database] = {}
        self._main_partitions: dict[bytes, Partition] = {}
        """By tag. `listen` also needs those of databases and layouts that no command uses."""
        self.subscriptions: Final = Subscriptions(all_subscriptions)
        self.scripts: Final = BoundedCache[bytes](SCRIPTS_MAX)
        self._cursors = Cursors()
        self.key_counts: Final = KeyCounts(self.store, range(DATABASES_MAX), spread)
        self.processes: Final = Processes()
        """The pool of Lua processes that run this token's scripts."""

    def database(self, number: int) -> Database:
        """Return a database by its number.

        Raises:
            RedisError: the number is out of range.
        """
        if not 0 <= number < DATABASES_MAX:
            raise RedisError("ERR DB index is out of range")
        if number not in self._databases:
            spread = number in self._spread
            main = self._main_partition(main_tag_of(number, spread=spread))
            self._databases[number] = Database(
                self.store,
                number,
                self._id,
                self.subscriptions,
                self._cursors,
                main=main,
                spread=spread,
            )
        return self._databases[number]

    def all_databases(self) -> list[Database]:
        """Return all databases."""
        return [self.database(number) for number in range(DATABASES_MAX)]

    def _main_partition(self, tag: bytes) -> Partition:
        if tag not in self._main_partitions:
            partition = Partition(self.store, tag, self._id, self.subscriptions, self._cursors)
            self._main_partitions[tag] = partition
        return self._main_partitions[tag]

    async def listen(self) -> None:
        """Watch the messages of all databases that the token may read, and wait until that begins.

        This covers both layouts, because another gateway may serve a database that this one does
        not.
        """
        if self.subscriptions.sources:
            for tag in self.subscriptions.sources:
                await self._main_partition(tag).listen()
            return
        sources = set()

        async def try_to_listen(tag: bytes) -> None:
            with unless_forbidden():
                await self._main_partition(tag).listen()
                sources.add(tag)

        numbers = range(DATABASES_MAX)
        tags = [main_tag_of(one, spread=spread) for one in numbers for spread in (False, True)]
        await asyncio.gather(*map(try_to_listen, tags))
        self.subscriptions.sources = frozenset(sources)

    async def refresh_layouts(self) -> None:
        """Notice the databases whose layout records have changed."""
        await asyncio.gather(*(one.layout.refresh() for one in self._databases.values()))

    async def check(self) -> None:
        """Check that the cluster accepts the access token.

        Raises:
            RedisError: the cluster rejects the token.
        """
        try:
            await self.store.read([tag_of(0) + HEAD + b"?"])
        except AuthError as error:
            if error.reason != "forbidden":
                raise RedisError(f"WRONGPASS invalid access token: {error}") from error

    def keep_script(self, source: bytes) -> bytes:
        """Cache a script's source, and return the SHA-1 digest under which EVALSHA finds it.

        Raises:
            RedisError: the script is larger than the whole script cache.
        """
        if len(source) > CACHED_BYTES_MAX:
            raise RedisError(
                f"ERR the script has {len(source):,} bytes, the limit is {CACHED_BYTES_MAX:,}"
            )
        name = sha1(source).hexdigest().encode()
        self.scripts.put(name, source)
        return name

    async def close(self) -> None:
        """End all tasks and connections."""
        self.processes.close()
        await self.key_counts.close()
        for database in self._databases.values():
            await database.close()
        await asyncio.gather(*(one.close() for one in self._main_partitions.values()))
        await self.store.close()


class Connection(Protocol):
    """The part of a client's session that the gateway needs to disconnect the client."""

    realm: Realm | None

    def close(self) -> None: ...


class Gateway[SessionT: Connection]:
    """The state that all client connections of one Redis gateway share.

    Args:
        target: The cluster's addresses and connection settings. A token or admin certificate in
            these settings is not used: the gateway sends each Redis client's own access token, so
            that the nodes decide what that client may do.
        spread: The numbers of the databases whose keys are spread over all nodes.
    """

    def __init__(self, target: Target, spread: frozenset[int] = frozenset()) -> None:
        self.id: Final = secrets.token_bytes(8)
        self.sessions: Final[dict[int, SessionT]] = {}
        self.connections = 0
        """Number of connections accepted so far, and the id of the latest."""
        self.commands = 0
        """How many commands all connections have sent."""
        self._target = target
        self._spread = spread
        self._realms: dict[str, asyncio.Task[Realm]] = {}
        """The task that opens each token's realm. The empty token is for clients without one."""
        self._checking = start_restarting(self._keep_checking, "check of access tokens")

    @property
    def stores(self) -> list[Store]:
        """The clients of the cluster, one for each access token."""
        return [realm.store for realm in self._valid_realms().values()]

    def _valid_realms(self) -> dict[str, Realm]:
        """Return the `Realm` (per-token state) of each access token that the cluster accepted."""
        return {
            token: entry.result()
            for token, entry in self._realms.items()
            if entry.done() and not entry.cancelled() and entry.exception() is None
        }

    def _subscriptions(self) -> list[Subscriptions]:
        return [realm.subscriptions for realm in self._valid_realms().values()]

    async def sign_in(self, token: str) -> Realm:
        """Authenticate a client by its access token, and return the gateway's state for the token.

        Raises:
            RedisError: the cluster does not use access tokens, or does not know this token.
        """
        if not self._target.credentials.uses_tls:  # then no node asks for a token
            await self.realm()
            raise RedisError(
                "ERR AUTH <password> called without any password configured for the default user. "
                "Are you sure your configuration is correct?"
            )
        return await self.realm(token)

    async def realm(self, token: str = "") -> Realm:
        """Return the gateway's state for an access token, and create that state on first use.

        The state (a `Realm`) holds a cluster client, databases, scripts and cursors. An empty token
        means anonymous access.

        Raises:
            RedisError: the cluster rejects the token, or requires one.
        """
        entry = self._realms.get(token)
        if entry is None:  # concurrent connections share one authentication request
            entry = start_awaited(self._open_realm(token))
            self._realms[token] = entry
        try:
            return await shielded(entry)
        except KVError:  # not cached; a rejection is cached until the next check
            self._realms.pop(token, None)
            raise

    async def _open_realm(self, token: str) -> Realm:
        target = self._target._replace(credentials=self._target.credentials.for_caller(token))
        realm = Realm(target, self._spread, self._subscriptions)
        try:
            await realm.check()
        except BaseException as error:
            await realm.close()
            if isinstance(error, RedisError) and not token:
                raise RedisError("NOAUTH Authentication required.") from error
            raise
        return realm

    async def _keep_checking(self) -> None:
        """Periodically recheck all tokens, and disconnect the clients of revoked ones."""
        while True:
            await asyncio.sleep(CHECK_S)
            valid = self._valid_realms()
            for token, entry in list(self._realms.items()):
                if entry.done() and token not in valid:
                    del self._realms[token]
            await asyncio.gather(*(self._check(token, realm) for token, realm in valid.items()))

    async def _check(self, token: str, realm: Realm) -> None:
        try:
            await realm.check()
            await realm.refresh_layouts()
        except RedisError:
            del self._realms[token]
            for session in list(self.sessions.values()):
                if session.realm is realm:
                    session.close()
            await realm.close()
        except KVError:  # cluster unreachable; the nodes still check every request
            pass

    async def close(self) -> None:
        """End all connections and tasks."""
        self._checking.cancel()
        for session in list(self.sessions.values()):
            session.close()
        for entry in self._realms.values():
            entry.cancel()
        await asyncio.gather(*self._realms.values(), return_exceptions=True)
        for realm in self._valid_realms().values():
            await realm.close()

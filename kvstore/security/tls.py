"""TLS contexts from a folder of certificates, for nodes and for clients.

The standard library's `ssl` does all of it. When the files of a node or a client change, new
connections use the new certificate and trust the new authorities; open ones stay as they are. A
context is never loaded a second time: it would keep the old authorities, and the old certificate
beside the new one if their keys differ in type.
"""

import os
import ssl
import time
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Any, Final, Self

from kvstore.errors import NOT_A_NODE, BadRequest, SetupError
from kvstore.security.identity import SERVICE_NAME, common_name
from kvstore.system.files import HAS_OWNERS, user_name
from kvstore.system.paths import exists

if TYPE_CHECKING:
    from collections.abc import Iterable
    from pathlib import Path

    from kvstore.security.expiry import Expiry
    from kvstore.security.trust import Trust

_NODE_FILES: Final = ("ca.crt", "node.crt", "node.key")
_ADMIN_FILES: Final = ("ca.crt", "admin.crt", "admin.key")

REFUSED_S: Final = 30.0
"""Time for which a refused certificate is still reported after the last connection attempt."""


class Credentials:
    """A node's TLS contexts, built from its certificate, private key and certificate authority.

    Args:
        folder: The folder with ``ca.crt``, ``node.crt`` and ``node.key`` (`security.certificates`).
        is_node: Whether to refuse a service's certificate, which only gateways and model replicas
            can use.

    Attributes:
        server: The context for incoming connections of the native protocol. It accepts a client
            certificate but does not demand one, because most callers have a token.
        http: The context for incoming HTTP connections. It does not ask for a client certificate,
            because browsers would then prompt their users.
        peer: The context for connections that this node makes to other nodes.
        expiry: When the certificate and its authority expire.
        trust: The authorities that this node trusts, and those that signed its certificate.
        unusable: Why the files on disk could not be reloaded after a change; empty if they were.
        refused: The nodes that this node cannot connect to because of a certificate error.

    Raises:
        SetupError: a file is missing, cannot be read, or does not match the other files.
    """

    def __init__(self, folder: Path, *, is_node: bool = False) -> None:
        from kvstore.security.expiry import WarningLog  # takes long to load

        self.refused = RefusedCertificates()
        self.unusable = ""
        self._log = WarningLog()
        self._folder = folder
        self._is_node = is_node
        self._certificate_file = folder / "node.crt"
        self._files = [folder / name for name in _NODE_FILES]
        try:
            self._loaded_stats = _file_stats(self._files)
            self.server, self.http, self.peer = self._load()
            self.expiry, self.trust = self._describe()
        except OSError as error:  # `ssl.SSLError` is one, too
            raise SetupError(_explain(folder, error)) from error

    def refresh(self) -> str:
        """Reload the certificate files if changed, and log expiry warnings; call it regularly.

        Returns:
            Why the new files are unusable, for the log; empty if there is no problem. If they are
            unusable, the node keeps using the certificates that it loaded before.
        """
        problem = self._reload()
        self.unusable = problem or self.unusable
        self._log.write(self.expiry.warnings("this server's"), file=str(self._certificate_file))
        return problem

    def _reload(self) -> str:
        try:
            previous = self._loaded_stats
            self._loaded_stats = []  # if a file is missing, load all when it is back
            self._loaded_stats = _file_stats(self._files)
            if self._loaded_stats == previous:
                return ""
            server, http, peer = self._load()
            self.expiry, self.trust = self._describe()
        except OSError as error:
            return _explain(self._folder, error)
        except SetupError as error:  # OpenSSL takes some forms that `cryptography` does not
            return str(error)
        # the listeners keep the old contexts, so switch during each handshake
        self.server.sni_callback = partial(_switch_context, server)
        self.http.sni_callback = partial(_switch_context, http)
        self.peer = peer
        self.unusable = ""
        return ""

    def _describe(self) -> tuple[Expiry, Trust]:
        from kvstore.security import certificates  # takes long to load

        file = self._certificate_file
        if self._is_node and certificates.read_certificate(file).name == SERVICE_NAME:
            raise SetupError(
                f"{file} is the certificate of a gateway or a model replica: a node needs one from "
                "`kvstore certs node NAME --host HOST`"
            )
        return certificates.read_expiry(file), certificates.read_trust(file)

    def _load(self) -> tuple[ssl.SSLContext, ssl.SSLContext, ssl.SSLContext]:
        """Read the certificate files, and create the node's three TLS contexts.

        They are for incoming connections of the native protocol, incoming HTTP connections, and
        outgoing connections to other nodes, in that order.
        """
        server = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        server.verify_mode = ssl.CERT_OPTIONAL
        server.num_tickets = 0  # our clients never resume a session, and tickets cost time
        http = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        peer = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        authority, certificate, key = self._files
        for context in (server, http, peer):
            context.minimum_version = ssl.TLSVersion.TLSv1_2
            context.load_cert_chain(certificate, key)
            context.load_verify_locations(authority)
        return server, http, peer


class RefusedCertificates:
    """The nodes that this node cannot connect to because of a certificate, with the reasons.

    A failed connection is retried every few seconds, and each certificate error refreshes the entry
    of its address. An entry expires after `REFUSED_S` seconds without a refresh, so that an address
    that is no longer in use stops being reported.
    """

    def __init__(self) -> None:
        self._by_address: dict[str, tuple[str, float]] = {}

    def note(self, address: str, reason: str) -> None:
        """Record that a connection to this address failed because of a certificate."""
        self._by_address[address] = reason, time.monotonic()

    def forget(self, address: str) -> None:
        """Forget the certificate error recorded for an address, after a successful connection."""
        self._by_address.pop(address, None)

    def by_address(self) -> dict[str, str]:
        """Return the reason for each recent certificate error, by the other node's address."""
        begin = time.monotonic() - REFUSED_S
        self._by_address = {
            address: (reason, failed_at)
            for address, (reason, failed_at) in self._by_address.items()
            if failed_at > begin
        }
        return {address: reason for address, (reason, _) in sorted(self._by_address.items())}


def _switch_context(
    context: ssl.SSLContext, channel: ssl.SSLObject, _name: str | None, _old: ssl.SSLContext
) -> None:
    """Switch a new connection to the reloaded TLS context; used as the SNI callback."""
    channel.context = context


def client_context(folder: Path | None, *, as_admin: bool = True) -> ssl.SSLContext:
    """Create the TLS context for a client.

    Args:
        folder: The folder with ``ca.crt``, and for an administrator also ``admin.crt`` and
            ``admin.key``. None trusts the authorities of the operating system.
        as_admin: Whether to show the administrator's certificate, if the folder has one.

    Raises:
        BadRequest: a file is missing, cannot be read, or does not fit the others.
    """
    if folder is None:
        return ssl.create_default_context()
    authority = folder / "ca.crt"
    try:
        if not exists(authority):
            raise BadRequest(
                f"cannot read {authority}: a client needs this file from its cluster "
                "(KVSTORE_CERTS, ?certs=)"
            )
        context = ssl.create_default_context(cafile=authority)
        if as_admin and exists(folder / "admin.key"):
            context.load_cert_chain(folder / "admin.crt", folder / "admin.key")
    except OSError as error:
        raise BadRequest(_explain(folder, error)) from error
    return context


def refuse_service(channel: ssl.SSLObject | ssl.SSLSocket) -> None:
    """Check after a handshake that a supposed node has not shown a service's certificate.

    A service may share a host name with a node, and could then collect tokens and records. Other
    common names are accepted, because a client may reach its cluster through a proxy.

    Raises:
        ssl.SSLCertVerificationError: the server is a gateway or a model replica.
    """
    if common_name(channel.getpeercert()) == SERVICE_NAME:
        error = ssl.SSLCertVerificationError(ssl.SSL_ERROR_SSL, NOT_A_NODE)
        error.reason = "CERTIFICATE_VERIFY_FAILED"
        error.verify_message = NOT_A_NODE
        raise error


class ChannelToNode(ssl.SSLObject):
    """An ``sslobject_class`` that includes `refuse_service` in the handshake.

    asyncio and aiohttp start to send as soon as the handshake ends, so a later check is too late.
    """

    def do_handshake(self) -> None:
        super().do_handshake()
        refuse_service(self)


class ReloadingContext(ssl.SSLContext):
    """A client TLS context that reloads its certificate files when they change.

    So a long-running program trusts a new certificate authority without a restart. If the changed
    files are unusable, the last usable ones stay in effect.

    The class derives from `ssl.SSLContext` only because asyncio, aiohttp and urllib accept no other
    type. Connections use an inner context, so options set on this object have no effect, except for
    ``sslsocket_class`` and ``sslobject_class``.

    Args:
        folder: The folder with ``ca.crt``, and for an administrator also ``admin.crt`` and
            ``admin.key``.
        as_admin: Whether to present the administrator's certificate, provided that the folder has
            one when this object is created.

    Raises:
        BadRequest: a file is missing, cannot be read, or does not match the other files.
    """

    def __new__(cls, *_: object, **__: object) -> Self:
        """Create the base `ssl.SSLContext`, which is required but never used for connections."""
        return super().__new__(cls, ssl.PROTOCOL_TLS_CLIENT)

    def __init__(self, folder: Path, *, as_admin: bool) -> None:
        folder = folder.absolute()  # the program may change its directory
        as_admin = as_admin and os.path.exists(folder / "admin.key")
        self._files = [folder / name for name in (_ADMIN_FILES if as_admin else ("ca.crt",))]
        self._load = partial(client_context, folder, as_admin=as_admin)
        state = None
        with suppress(OSError):  # loading says what is wrong
            state = _file_stats(self._files)
        self._loaded = state, self._load()

    def wrap_socket(self, *arguments: Any, **options: Any) -> ssl.SSLSocket:
        """Wrap a socket in TLS with the current certificates, like the base class's method."""
        context = self._current()
        context.sslsocket_class = self.sslsocket_class
        return context.wrap_socket(*arguments, **options)

    def wrap_bio(self, *arguments: Any, **options: Any) -> ssl.SSLObject:
        """Create a TLS object over memory buffers (BIOs), with the current certificates."""
        context = self._current()
        context.sslobject_class = self.sslobject_class
        return context.wrap_bio(*arguments, **options)

    def _current(self) -> ssl.SSLContext:
        loaded_state, context = self._loaded  # one attribute, because threads share this object
        with suppress(OSError, BadRequest):
            state = _file_stats(self._files)
            if state != loaded_state:
                context = self._load()
                self._loaded = state, context
        return context


def _file_stats(files: Iterable[Path]) -> list[tuple[int, int, int]]:
    """Return the modification time, size and inode of each file, to detect changes."""
    return [(s.st_mtime_ns, s.st_size, s.st_ino) for s in (file.stat() for file in files)]


def _explain(folder: Path, error: OSError) -> str:
    if isinstance(error, ssl.SSLError):
        reason = (error.reason or str(error)).replace("_", " ").lower()
        return f"the certificates in {folder} cannot be used: {reason}. See `kvstore certs show`"
    if isinstance(error, PermissionError) and HAS_OWNERS:
        return _explain_owner(folder)
    name = error.filename or folder
    return f"cannot read {name}: {error.strerror}. `kvstore certs` creates a node's files"


def _explain_owner(folder: Path) -> str:
    """Explain a permission error in a certificate folder: name the unreadable path and its owner.

    The errors of the `ssl` module name neither.
    """
    folder = folder.absolute()
    folders = (*reversed(folder.parents), folder)
    unreadable = [path for path in folders if not os.access(path, os.X_OK, effective_ids=True)]
    if not unreadable:
        files = sorted(folder.glob("*.*"))
        unreadable = [path for path in files if not os.access(path, os.R_OK, effective_ids=True)]
    path = unreadable[0] if unreadable else folder
    user = user_name()
    return (
        f"{user}, who runs this process, may not read {path}, which belongs to "
        f"{user_name(path.stat().st_uid)}: sudo chown -R {user} {folder}"
    )

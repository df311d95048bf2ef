"""The gRPC port of a gateway: ``models.proto`` describes it for clients.

The messages are JSON objects in a ``google.protobuf.Struct``, so there is no generated code, and
each field that an engine understands can be used.

All methods are registered as if the client sent a stream. On the wire that is the same, and gRPC
then reads no message before the key was checked.
"""

import asyncio
import json
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from functools import partial
from http import HTTPStatus
from pathlib import Path
from typing import Any, Final

import grpc
from google.protobuf.json_format import MessageToDict, ParseDict, ParseError
from google.protobuf.message import DecodeError
from google.protobuf.struct_pb2 import Struct

from kvstore.common.setting_values import join_address
from kvstore.errors import SetupError
from kvstore.serving.calls import CHAT, COMPLETIONS, Endpoint
from kvstore.serving.gateway.gateway import Gateway
from kvstore.serving.gateway.replies import ClientLeft
from kvstore.serving.ports import BODY_BYTES_MAX, FIRST_REQUEST_S, Port
from kvstore.serving.problems import Problem
from kvstore.serving.transcript import data_of

SERVICE: Final = "ringkv.models.v1.Models"

_ENDPOINTS: Final = {"Chat": CHAT, "Complete": COMPLETIONS}

_CODES: Final[dict[int, grpc.StatusCode]] = {
    HTTPStatus.UNAUTHORIZED: grpc.StatusCode.UNAUTHENTICATED,
    HTTPStatus.FORBIDDEN: grpc.StatusCode.PERMISSION_DENIED,
    HTTPStatus.NOT_FOUND: grpc.StatusCode.NOT_FOUND,
    HTTPStatus.REQUEST_TIMEOUT: grpc.StatusCode.DEADLINE_EXCEEDED,
    HTTPStatus.TOO_MANY_REQUESTS: grpc.StatusCode.RESOURCE_EXHAUSTED,
    HTTPStatus.NOT_IMPLEMENTED: grpc.StatusCode.UNIMPLEMENTED,
    HTTPStatus.BAD_GATEWAY: grpc.StatusCode.UNAVAILABLE,
    HTTPStatus.SERVICE_UNAVAILABLE: grpc.StatusCode.UNAVAILABLE,
}
"""The gRPC code for each HTTP status. Other 4xx are INVALID_ARGUMENT, and other 5xx INTERNAL."""

_OPTIONS: Final = (
    ("grpc.max_receive_message_length", BODY_BYTES_MAX),
    ("grpc.so_reuseport", 0),  # otherwise two gateways could silently share a port
    ("grpc.keepalive_permit_without_calls", 1),
    ("grpc.http2.max_ping_strikes", 0),  # clients may ping as often as they like
    ("grpc.server_handshake_timeout_ms", int(1_000 * FIRST_REQUEST_S)),
    ("grpc.max_connection_idle_ms", 60_000),  # a client connects again when it needs to
)

_INLINE_BYTES_MAX: Final = 16_384
"""Size limit of a request that is converted to JSON on the event loop.

Larger requests are converted in a thread, so that they do not stall other streams.
"""


@asynccontextmanager
async def listening_for_grpc(gateway: Gateway, port: Port) -> AsyncIterator[str]:
    """Run the gRPC server during the block, and yield its address, such as ``127.0.0.1:8001``."""
    server = grpc.aio.server(options=_OPTIONS)
    methods = {
        name + suffix: grpc.stream_stream_rpc_method_handler(
            partial(_answer, gateway, endpoint, bool(suffix))
        )
        for name, endpoint in _ENDPOINTS.items()
        for suffix in ("", "Stream")
    }
    server.add_generic_rpc_handlers([grpc.method_handlers_generic_handler(SERVICE, methods)])
    address = join_address(port.host, port.number)
    try:
        if port.certs is None:
            number = server.add_insecure_port(address)
        else:
            number = server.add_secure_port(address, _credentials(port.certs))
    except RuntimeError as error:
        raise SetupError(f"cannot listen on {address} for gRPC: {error}") from error
    await server.start()
    try:
        yield join_address(port.host, number)
    finally:
        await server.stop(port.grace_s)


async def _answer(
    gateway: Gateway,
    endpoint: Endpoint,
    is_stream: bool,
    _: object,
    context: grpc.aio.ServicerContext,
) -> None:
    """Handle one call. Errors are reported as its gRPC status."""
    metadata = {name: text for name, text in context.invocation_metadata() if isinstance(text, str)}
    has_begun = False

    async def write(headers: Mapping[str, str], documents: list[bytes]) -> None:
        nonlocal has_begun
        if not has_begun:
            has_begun = True
            ours = [(name.lower(), text) for name, text in headers.items() if name[:2] == "X-"]
            await context.send_initial_metadata(ours)
        for document in filter(None, map(_message, documents)):
            await context.write(document)

    async def send(headers: Mapping[str, str], events: bytes) -> None:
        try:
            await write(headers, [data_of(event) for event in events.split(b"\n\n")])
        except grpc.aio.BaseError as error:
            raise ClientLeft from error

    try:
        key = await gateway.identify(metadata)
        body = await _read(context, is_stream, gateway.limits.whole)
        reply = await gateway.answer(key, endpoint, body, metadata, send)
        if reply.status != HTTPStatus.OK:
            text = data_of(reply.body) if reply.is_stream else reply.body
            await context.abort(_code(reply.status), text[:2_000].decode(errors="replace"))
        async with asyncio.timeout(gateway.limits.whole):
            if reply.is_stream:
                await send(reply.headers, reply.body)
            else:
                await write(reply.headers, [reply.body])
    except Problem as problem:
        trailing = tuple((name.lower(), value) for name, value in problem.headers.items())
        await context.abort(_code(problem.status), str(problem), trailing)
    except ClientLeft, TimeoutError:
        context.set_code(grpc.StatusCode.DEADLINE_EXCEEDED)
        context.set_details("the client sent or read nothing for too long")


def _code(status: int) -> grpc.StatusCode:
    is_server_error = status >= HTTPStatus.INTERNAL_SERVER_ERROR
    other = grpc.StatusCode.INTERNAL if is_server_error else grpc.StatusCode.INVALID_ARGUMENT
    return _CODES.get(status, other)


async def _read(context: grpc.aio.ServicerContext, is_stream: bool, seconds: float) -> bytes:
    """Read the request message of a gRPC call, and return it as a JSON body.

    The body's ``stream`` field is set to ``is_stream``. ``seconds`` is the timeout for reading.

    Raises:
        Problem: the call has no message, or the message is not a JSON object.
    """
    async with asyncio.timeout(seconds):
        message = await context.read()
    if not isinstance(message, bytes):
        raise Problem(HTTPStatus.BAD_REQUEST, "the call has no message")

    def convert() -> bytes:
        return json.dumps({**_plain(Struct.FromString(message)), "stream": is_stream}).encode()

    try:
        if len(message) <= _INLINE_BYTES_MAX:
            return convert()
        return await asyncio.to_thread(convert)
    except (DecodeError, ValueError, RecursionError) as error:
        raise Problem(HTTPStatus.BAD_REQUEST, f"this is not a JSON object: {error}") from None


def _credentials(certs: Path) -> grpc.ServerCredentials:
    """Return TLS credentials for the gRPC server, from the certificate folder `certs`.

    They reread the files for each connection, so that a renewed certificate takes effect.
    """

    def read() -> Any:
        key, certificate = ((certs / name).read_bytes() for name in ("node.key", "node.crt"))
        return grpc.ssl_server_certificate_configuration([(key, certificate)])

    return grpc.dynamic_ssl_server_credentials(read(), read)


def _message(document: bytes) -> bytes | None:
    """Encode a JSON object as a protobuf ``Struct``.

    Return None for anything else, such as a comment in a stream of server-sent events.

    Raises:
        Problem: a ``Struct`` cannot hold the object, for example because of a lone surrogate.
    """
    try:
        fields = json.loads(document.decode(errors="replace"))
        return ParseDict(fields, Struct()).SerializeToString() if isinstance(fields, dict) else None
    except json.JSONDecodeError:
        return None
    except (ParseError, ValueError, OverflowError, RecursionError) as error:
        message = f"the engine's answer cannot be sent over gRPC ({error!r:.200}): use HTTP"
        raise Problem(HTTPStatus.BAD_GATEWAY, message) from None


def _plain(message: Struct) -> dict[str, Any]:
    """Convert a protobuf ``Struct`` to a dict, with whole numbers as integers.

    Protobuf stores all numbers as floats, but engines expect integers.
    """

    def plain(value: Any) -> Any:
        if isinstance(value, dict):
            return {name: plain(each) for name, each in value.items()}
        if isinstance(value, list):
            return [plain(each) for each in value]
        return int(value) if isinstance(value, float) and value.is_integer() else value

    return dict(plain(MessageToDict(message)))

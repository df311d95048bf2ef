"""The gRPC port of a gateway: ``models.proto`` describes it for clients.

The messages are JSON objects of protobuf's own type, so there is no generated code, and each field
that an engine understands can be used.
"""

from __future__ import annotations

from contextlib import asynccontextmanager
from http import HTTPStatus
from typing import TYPE_CHECKING, Any, Final

import grpc
from google.protobuf.json_format import MessageToDict, ParseDict
from google.protobuf.struct_pb2 import Struct

from kvstore.errors import SetupError
from kvstore.serving.ports import BODY_BYTES_MAX, Port
from kvstore.serving.problems import Problem
from kvstore.setting_values import join_address

if TYPE_CHECKING:
    from collections.abc import AsyncIterator
    from pathlib import Path

    from kvstore.serving.gateway import Answer, Gateway

SERVICE: Final = "ringkv.models.v1.Models"

_PATHS: Final = {"Chat": "chat/completions", "Complete": "completions"}

_CODES: Final = {
    HTTPStatus.BAD_REQUEST: grpc.StatusCode.INVALID_ARGUMENT,
    HTTPStatus.UNAUTHORIZED: grpc.StatusCode.UNAUTHENTICATED,
    HTTPStatus.NOT_FOUND: grpc.StatusCode.NOT_FOUND,
    HTTPStatus.TOO_MANY_REQUESTS: grpc.StatusCode.RESOURCE_EXHAUSTED,
    HTTPStatus.BAD_GATEWAY: grpc.StatusCode.UNAVAILABLE,
    HTTPStatus.SERVICE_UNAVAILABLE: grpc.StatusCode.UNAVAILABLE,
}


@asynccontextmanager
async def listening_for_grpc(gateway: Gateway, port: Port) -> AsyncIterator[str]:
    """Listen, and give the address, such as ``127.0.0.1:8001``."""
    server = grpc.aio.server(options=[("grpc.max_receive_message_length", BODY_BYTES_MAX)])
    methods = {}
    for name, path in _PATHS.items():
        methods[name] = grpc.unary_unary_rpc_method_handler(
            _whole(gateway, path), Struct.FromString, Struct.SerializeToString
        )
        methods[f"{name}Stream"] = grpc.unary_stream_rpc_method_handler(
            _stream(gateway, path), Struct.FromString, Struct.SerializeToString
        )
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


def _whole(gateway: Gateway, path: str) -> Any:
    async def answer(request: Struct, context: grpc.aio.ServicerContext) -> Struct:
        async with _asked(gateway, path, {**_plain(request), "stream": False}, context) as found:
            return _message(found.document)

    return answer


def _stream(gateway: Gateway, path: str) -> Any:
    async def answer(request: Struct, context: grpc.aio.ServicerContext) -> AsyncIterator[Struct]:
        async with _asked(gateway, path, {**_plain(request), "stream": True}, context) as found:
            async for event in found.events():
                if "error" in event:
                    raise Problem(HTTPStatus.BAD_GATEWAY, event["error"]["message"])
                yield _message(event)

    return answer


@asynccontextmanager
async def _asked(
    gateway: Gateway, path: str, body: dict[str, Any], context: grpc.aio.ServicerContext
) -> AsyncIterator[Answer]:
    """Ask the gateway; all problems become the status of the call."""
    authorization = dict(context.invocation_metadata()).get("authorization", "")
    try:
        async with gateway.ask(path, body, authorization) as answer:
            if answer.status != HTTPStatus.OK:
                error = answer.document.get("error") or answer.document
                raise Problem(HTTPStatus(answer.status), str(error))
            await context.send_initial_metadata(
                [(name.lower(), value) for name, value in answer.headers.items()]
            )
            yield answer
    except Problem as problem:
        trailing = tuple((name.lower(), value) for name, value in problem.headers.items())
        code = _CODES.get(problem.status, grpc.StatusCode.INTERNAL)
        await context.abort(code, str(problem), trailing)


def _credentials(certs: Path) -> grpc.ServerCredentials:
    """Return credentials that read the certificate again for each connection: it may be renewed."""

    def read() -> Any:
        key, certificate = ((certs / name).read_bytes() for name in ("node.key", "node.crt"))
        return grpc.ssl_server_certificate_configuration([(key, certificate)])

    return grpc.dynamic_ssl_server_credentials(read(), read)


def _message(document: dict[str, Any]) -> Struct:
    return ParseDict(document, Struct())


def _plain(message: Struct) -> dict[str, Any]:
    """Return the object of a message. Its numbers are all floats, but engines expect integers."""

    def plain(value: Any) -> Any:
        if isinstance(value, dict):
            return {name: plain(each) for name, each in value.items()}
        if isinstance(value, list):
            return [plain(each) for each in value]
        return int(value) if isinstance(value, float) and value.is_integer() else value

    return dict(plain(MessageToDict(message)))

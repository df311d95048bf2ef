"""Teaches schemathesis MessagePack."""

import msgpack
import schemathesis


@schemathesis.serializer("application/msgpack")
def pack(context, value):
    return msgpack.packb(value, default=str, unicode_errors="surrogatepass")


@schemathesis.deserializer("application/msgpack")
def unpack(context, response):
    return msgpack.unpackb(response.content, strict_map_key=False)

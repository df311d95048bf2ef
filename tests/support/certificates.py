"""Certificates, tokens and clients for a cluster with TLS."""

import random
import time
from contextlib import asynccontextmanager

import kvstore
from kvstore.client.credentials import ClientCredentials
from kvstore.client.exchange import Send
from kvstore.client.system_slot import SystemSlot
from kvstore.client.token_record import TokenRecord
from kvstore.client.transport.streams import StreamTransport
from kvstore.security.tokens import create_token
from tests.support.waiting import WAIT_S

WAIT_MS = int(1_000 * WAIT_S)


@asynccontextmanager
async def administration(site, certs):
    transport = StreamTransport(connect_timeout=WAIT_S, credentials=ClientCredentials(certs=certs))

    async def submit(request):
        (reply,) = await transport.exchange(
            [Send(site.address, request)], time.monotonic() + WAIT_S
        )
        return reply

    yield TokenRecord(SystemSlot(submit, lambda: int(1_000 * time.monotonic()), random.Random(1)))
    await transport.close()


async def make_token(record, name, **scopes):
    return await record.change(
        lambda known: create_token(known, name, now_s=int(time.time()), **scopes), WAIT_MS
    )


def client(site, certs, token):
    url = f"kv://{token}@{site.address}/?certs={certs / 'client'}"
    return kvstore.connect_async(url, timeout=WAIT_S)

"""Certificates, tokens and clients for a cluster with TLS."""

import random
import ssl
import time
from contextlib import asynccontextmanager, suppress
from datetime import UTC, datetime, timedelta

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization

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


def handshake(client_side, server_side):
    """Connect two contexts in memory."""
    to_server, to_client = ssl.MemoryBIO(), ssl.MemoryBIO()
    client = client_side.wrap_bio(to_client, to_server, server_hostname="localhost")
    server = server_side.wrap_bio(to_server, to_client, server_side=True)
    for side in (client, server, client, server):
        with suppress(ssl.SSLWantReadError):
            side.do_handshake()
    return client, server


def set_authority_days(folder, days):
    """Sign an authority again with its own key, so that it has so many days left."""
    old = x509.load_pem_x509_certificate((folder / "ca.crt").read_bytes())
    key = serialization.load_pem_private_key((folder / "ca.key").read_bytes(), None)
    end = datetime.now(UTC) + timedelta(days=days)
    begin = end - timedelta(days=3_650)
    new = x509.CertificateBuilder(
        old.issuer, old.subject, old.public_key(), old.serial_number, begin, end, [*old.extensions]
    ).sign(key, hashes.SHA256())
    for file in folder.rglob("ca.crt"):
        file.write_bytes(new.public_bytes(serialization.Encoding.PEM))

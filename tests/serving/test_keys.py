"""A model service on a secure cluster: keys are the cluster's tokens, and all ports have TLS."""

import asyncio
import json
import re
import urllib.request
from functools import partial
from urllib.error import HTTPError
from urllib.parse import quote

import pytest
from msgspec.structs import replace

import kvstore
from kvstore.models import Registry
from kvstore.security.access import Access
from kvstore.security.node_security import NodeSecurity
from kvstore.security.tls import client_context
from kvstore.security.tokens import TokenList, revoke_token
from kvstore.serving.records import usage_key
from tests.support.certificates import WAIT_MS, administration, make_token
from tests.support.cluster_harness import running_cluster
from tests.support.cluster_processes import command_here
from tests.support.model_services import publish, services
from tests.support.waiting import until, wait_for

EVERY_PREFIX = (b"model", b"rate:")
"""What replicas and gateways need, as docs/use/serving.md says."""


def ask(url, trusted, key="", path="chat/completions"):
    """Return the status, and the answer."""
    messages = [{"role": "user", "content": "Tokyo"}]
    body = None if path == "models" else {"model": "atlas", "messages": messages}
    request = urllib.request.Request(f"{url}/v1/{path}", body and json.dumps(body).encode())
    request.add_header("Authorization", f"Bearer {key}")
    try:
        with urllib.request.urlopen(request, context=trusted) as answer:
            return answer.status, json.load(answer)
    except HTTPError as error:
        with error:
            return error.code, error.read().decode()


def metrics_status(url, trusted, key):
    request = urllib.request.Request(f"{url}/metrics", headers={"Authorization": f"Bearer {key}"})
    try:
        with urllib.request.urlopen(request, context=trusted) as answer:
            return answer.status
    except HTTPError as error:
        with error:
            return error.code


def grpc_status(gateway, certs, key):
    import grpc
    from google.protobuf.struct_pb2 import Struct

    address = re.search('"grpc": "([^"]*)"', gateway.log.read_text())[1]
    trusted = grpc.ssl_channel_credentials((certs / "ca.crt").read_bytes())
    question = Struct()
    question.update({"model": "atlas", "prompt": "Tokyo"})
    with grpc.secure_channel(address, trusted) as channel:
        call = channel.unary_unary("/ringkv.models.v1.Models/Complete", Struct.SerializeToString)
        return call.future(question, metadata=[("authorization", f"Bearer {key}")]).code().name


def serve(run, certs, url):
    """Publish two models, and serve one; returns its replica and a gateway."""
    with kvstore.connect(url) as db:
        publish(Registry(db), "atlas", Tokyo="Japan")
        publish(Registry(db), "other", Tokyo="Japan")
    tls = ("--certs", str(certs / "node"))
    return run.replica("atlas", *tls), run.gateway(*tls, "--grpc-port", "0")


def check_access(call, replica, ada, bob):
    """Check what each key may do; ``call`` asks the gateway."""
    assert call(ada)[0] == 200
    assert call(bob)[0] == 404
    assert call(f"{ada}x")[0] == call("")[0] == call("sk-1")[0] == 401
    assert [model["id"] for model in call(ada, "models")[1]["data"]] == ["atlas"]
    assert call(bob, "models") == (200, {"object": "list", "data": []})
    assert call("", "models")[0] == 401
    assert replica(ada)[0] == 403


def check_use(url):
    """Check that what was used is shown with the name of the key, which can be limited."""
    done = command_here("models", "limit", "ada", "--requests", "1000", url=url)
    assert done.returncode == 0, done.stderr

    def rows():
        return json.loads(command_here("models", "usage", "-o", "json", url=url).stdout)

    wait_for(rows, "it is counted")
    (row,) = rows()
    assert (row["key"], row["model"], row["requests"]) == ("ada", "atlas", 1)


def keys_in_usage(url):
    shown = command_here("models", "usage", "-o", "json", url=url).stdout
    return {row["key"] for row in json.loads(shown)}


@pytest.mark.long
async def test_a_key_may_use_the_models_that_it_may_read(certs, tmp_path):
    trusted, blocking = client_context(certs / "client"), asyncio.to_thread
    async with running_cluster(
        tmp_path, "", security=lambda: NodeSecurity(certs / "node")
    ) as cluster:
        (site,) = cluster.sites

        def url(token):
            return f"kv://{token}@{site.address}/?certs={certs / 'client'}"

        async with administration(site, certs) as record:
            admin = await make_token(record, "admin", admin=True)
            service = await make_token(record, "service", read=EVERY_PREFIX, write=EVERY_PREFIX)
            ada = await make_token(record, "ada", read=[b"model:{atlas}"])
            bob = await make_token(record, "bob", read=[b"model:{other}"])
            guard = site.security.guard
            await until(
                lambda: isinstance(guard.admit(bob, "", "test"), Access), "tokens are known"
            )
            file = tmp_path / "service.token"
            file.write_text(service)
            with services(url(quote(f"@{file}", safe="")), tmp_path) as run:
                replica, gateway = await blocking(serve, run, certs, url(service))
                call = partial(ask, gateway.url, trusted)
                await blocking(check_access, call, partial(ask, replica.url, trusted), ada, bob)
                await blocking(check_use, url(admin))
                assert await blocking(metrics_status, gateway.url, trusted, ada) == 403
                assert await blocking(metrics_status, gateway.url, trusted, service) == 200
                for key in (f"@{file}", f"@{file}.missing"):
                    assert (await blocking(call, key))[0] == 401
                    status = await blocking(grpc_status, gateway, certs, key)
                    assert status == "UNAUTHENTICATED"
                assert await blocking(grpc_status, gateway, certs, ada) == "OK"
                await record.change(lambda known: (revoke_token(known, "bob"), None), WAIT_MS)
                await blocking(wait_for, lambda: call(bob)[0] == 401, "the gateway hears of it")
                await site.stop()
                assert (await blocking(call, ada))[0] == 200
                replica.engine().kill()  # another one starts with the copy on this machine
                assert (await blocking(call, ada))[0] == 200


@pytest.mark.long
async def test_usage_names_keys_that_are_gone_and_writes_nothing(certs, tmp_path, monkeypatch):
    monkeypatch.setattr("kvstore.cli.tokens.PROPAGATION_S", 0)

    def check(url, ada, bob):
        def tokens(*words):
            done = command_here("tokens", *words, url=url)
            assert done.returncode == 0, done.stderr

        with kvstore.connect(url) as db:
            tokens("revoke", "unused")
            assert list(db.scan()) == []  # a cluster without a service gets no keys
            for token in (ada, bob):
                db.put(usage_key("9999-01-01", token.partition(".")[0], "atlas", "requests"), 1)
            before = dict(db.scan())
            assert keys_in_usage(url) == {"ada", "bob"}
            assert dict(db.scan()) == before
        tokens("revoke", "ada")
        tokens("create", "ada", "--metrics")  # which also drops expired tokens
        assert keys_in_usage(url) == {"ada (revoked)", "bob (expired)"}

    def expire_bob(known):
        tokens = (replace(each, expires=1) if each.name == "bob" else each for each in known.tokens)
        return TokenList(tokens=tuple(tokens)), None

    async with running_cluster(
        tmp_path, "", security=lambda: NodeSecurity(certs / "node")
    ) as cluster:
        (site,) = cluster.sites
        async with administration(site, certs) as record:
            names = ("ada", "bob", "unused")
            ada, bob, _ = [await make_token(record, name, read=[b"model:"]) for name in names]
            await record.change(expire_bob, WAIT_MS)
        await asyncio.to_thread(check, f"kv://{site.address}/?certs={certs}", ada, bob)

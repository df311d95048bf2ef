"""`kvstore tokens`: its refusals, and its results while connections break."""

import pytest
from click.testing import CliRunner

from kvstore.cli.tokens import tokens
from kvstore.client.exchange import Broken
from kvstore.client.transport.streams import StreamTransport
from kvstore.cluster.operations import Put
from kvstore.errors import AuthError, BadRequest
from kvstore.security.certificates import create_authority, create_node_certificate
from kvstore.security.guard import Refusal
from kvstore.security.node_security import NodeSecurity
from tests.support.cluster_harness import running_cluster
from tests.support.virtual_time import to_virtual_thread

pytestmark = pytest.mark.virtual_time


@pytest.fixture
def certs(tmp_path):
    folder = tmp_path / "certs"
    create_authority(folder)
    create_node_certificate(folder, folder / "node", ["127.0.0.1"])
    return folder


def losing_answers(monkeypatch, count):
    """Break the connection after a node has changed the tokens, so many times."""
    exchange = StreamTransport.exchange
    left = [count]

    async def breaking(self, sends, deadline):
        replies = await exchange(self, sends, deadline)
        if isinstance(sends[0].frame.ops[0], Put) and left[0]:
            left[0] -= 1
            return [Broken("the connection broke")]
        return replies

    monkeypatch.setattr(StreamTransport, "exchange", breaking)


@pytest.mark.parametrize("command", [["list"], ["create", "ci", "--admin"], ["revoke", "ci"]])
async def test_an_open_cluster_says_that_it_needs_no_tokens(tmp_path, command):
    async with running_cluster(tmp_path, "") as cluster:
        (site,) = cluster.sites
        options = ["--url", f"kv://{site.address}"]
        tried = await to_virtual_thread(CliRunner().invoke, tokens, [*command, *options])
    assert isinstance(tried.exception, AuthError)
    assert "a cluster without certificates needs none" in str(tried.exception)


@pytest.mark.long
async def test_a_new_token_works_although_the_first_answer_is_lost(certs, tmp_path, monkeypatch):
    async with running_cluster(
        tmp_path, "", security=lambda: NodeSecurity(certs / "node")
    ) as cluster:
        (site,) = cluster.sites
        url = f"kv://{site.address}/?certs={certs}"

        async def run(*command):
            return await to_virtual_thread(CliRunner().invoke, tokens, [*command, "--url", url])

        losing_answers(monkeypatch, 1)
        made = await run("create", "ci", "--read", "a:")
        assert made.exit_code == 0, made.output
        guard = site.node.security.guard
        assert not isinstance(guard.admit(made.stdout.strip(), "", "test"), Refusal)

        losing_answers(monkeypatch, 1_000)
        lost = await run("create", "lost", "--read", "a:", "--timeout", "1")
        assert lost.exit_code != 0
        assert "kvstore tokens revoke lost" in str(lost.exception)
        monkeypatch.undo()
        assert (await run("revoke", "lost")).exit_code == 0
        assert (await run("create", "lost", "--read", "a:")).exit_code == 0


@pytest.mark.parametrize(
    ("rights", "missing"),
    [
        (["--read", ""], "--read-all"),
        (["--read", "a:", "--read", ""], "--read-all"),
        (["--read-all", "--write", ""], "--write-all"),
        (["--read", "", "--write", ""], "--read-all --write-all"),
    ],
)
def test_an_empty_prefix_grants_nothing(rights, missing):
    tried = CliRunner().invoke(tokens, ["create", "t", *rights, "--url", "kv+file:///no/such"])
    assert isinstance(tried.exception, BadRequest)
    assert str(tried.exception).endswith(f"add {missing}")


@pytest.mark.long
async def test_an_option_grants_all_keys(certs, tmp_path):
    async with running_cluster(
        tmp_path, "", security=lambda: NodeSecurity(certs / "node")
    ) as cluster:
        (site,) = cluster.sites
        url = f"kv://{site.address}/?certs={certs}"

        async def run(*command):
            return await to_virtual_thread(CliRunner().invoke, tokens, [*command, "--url", url])

        await run("create", "reader", "--read-all", "--write", "a:")
        await run("create", "writer", "--read", "a:", "--write", "", "--write-all")
        listed = await run("list")
    assert [line.split()[:3] for line in listed.stdout.splitlines()[1:]] == [
        ["reader", "all-keys", "a:"],
        ["writer", "a:", "all-keys"],
    ]

"""The tokens for Prometheus and backups, made and used with the commands of the manual."""

import asyncio
import re
import shlex
from functools import partial

import aiohttp
import msgspec
import pytest
from click.testing import CliRunner

import kvstore
from kvstore.cli.backups.backup import backup
from kvstore.cli.tokens import tokens
from kvstore.client import lowlevel
from kvstore.common.traffic import Metrics
from kvstore.errors import AuthError
from kvstore.http import App, HttpSettings, start_http
from kvstore.security.access import access_of
from kvstore.security.certificates import create_authority, create_node_certificate
from kvstore.security.node_security import NodeSecurity
from kvstore.security.tls import client_context
from kvstore.security.tokens import TokenList, create_token, decode_tokens, encode_tokens
from tests.support.clocks import told_time
from tests.support.cluster_harness import running_cluster
from tests.support.local_clusters import free_ports
from tests.support.paths import ROOT
from tests.support.virtual_time import to_virtual_thread
from tests.support.waiting import WAIT_S

pytestmark = pytest.mark.virtual_time

DOCS = ROOT / "docs"

INVOKE = partial(CliRunner().invoke, standalone_mode=False)


def documented(page: str, pattern: str) -> str:
    """Return the only text of a page that fits."""
    (found,) = re.findall(pattern, (DOCS / page).read_text(), re.MULTILINE)
    return found


@pytest.mark.long
async def test_the_documented_commands_work_on_a_secure_cluster(tmp_path, monkeypatch):
    certs = tmp_path / "certs"
    create_authority(certs)
    create_node_certificate(certs, certs / "node", ["127.0.0.1"])
    public = tmp_path / "public"
    public.mkdir()
    (public / "ca.crt").write_bytes((certs / "ca.crt").read_bytes())
    async with running_cluster(
        tmp_path / "data", "", security=lambda: NodeSecurity(certs / "node")
    ) as cluster:
        (site,) = cluster.sites
        url = f"kv://{site.address}/?timeout={WAIT_S}"

        async def run(program, arguments, **environment):
            for name, value in environment.items():
                monkeypatch.setenv(name, value)
            # `tokens` sleeps until the node has read the change. `backup` has threads of its own.
            in_thread = to_virtual_thread if program is tokens else asyncio.to_thread
            result = await in_thread(INVOKE, program, shlex.split(arguments))
            if result.exception is not None:
                raise result.exception
            return result.stdout

        made = {}
        for page in ("operate/monitoring.md", "operate/backup.md"):
            command = documented(page, r"^# .*kvstore tokens (create .*) > .*$")
            made[page] = await run(tokens, command, KVSTORE_URL=url, KVSTORE_CERTS=str(certs))
        admin = await run(tokens, "create admin --admin")
        listed = {
            line.split()[0]: line.split()[1] for line in (await run(tokens, "list")).splitlines()
        }
        assert listed["prometheus"] == "metrics"
        assert listed["backup"] == "all-keys,backups"
        large = bytes(2_000_000)
        async with kvstore.connect_async(f"kv://{admin.strip()}@{site.address}") as db:
            await db.put_many({"a": 1, "large": large})

        runner = await start_http(App(site.node, Metrics(), HttpSettings()), "127.0.0.1", 0)
        headers = {"Authorization": f"Bearer {made['operate/monitoring.md'].strip()}"}
        context = client_context(public)
        async with aiohttp.ClientSession(headers=headers) as session:
            for path, status in (("/metrics", 200), ("/v1/kv/a", 403), ("/v1/kv", 403)):
                at = f"https://127.0.0.1:{runner.port}{path}"
                async with session.get(at, ssl=context) as answer:
                    assert answer.status == status, await answer.text()
        await runner.cleanup()

        token = tmp_path / "backup.token"
        line = documented("operate/backup.md", r"^0 3 \* \* \* +(.* KVSTORE_TOKEN=.*)$")
        line = line.replace("/etc/ringkv/backup.token", str(token))
        environment = dict(re.findall(r"(KVSTORE_\w+)=(\S+)", line))
        environment |= {"KVSTORE_URL": url, "KVSTORE_CERTS": str(public)}
        command = line.partition("kvstore backup ")[2]
        command = command.replace("/backups/ringkv", str(tmp_path / "saved"))
        token.write_text(made["operate/monitoring.md"])
        with pytest.raises(AuthError, match="tokens create NAME --backup"):
            await run(backup, command, **environment)
        token.write_text(made["operate/backup.md"])
        assert "2 keys" in await run(backup, command, **environment)
        async with kvstore.connect_async(
            f"kv://{made['operate/backup.md'].strip()}@{site.address}"
        ) as db:
            with pytest.raises(AuthError):
                await db.put("a", 2)
    with kvstore.open(tmp_path / "saved", read_only=True, timeout=WAIT_S) as saved:
        assert saved.get("large") == large


class EarlierToken(msgspec.Struct, frozen=True, array_like=True):
    """A token as the release before knows it."""

    id: str
    name: str
    secret_hash: bytes
    read: tuple[bytes, ...] = ()
    write: tuple[bytes, ...] = ()
    admin: bool = False
    expires: int = 0
    created: int = 0


def test_the_release_before_and_this_one_read_the_same_list():
    known, _ = create_token(TokenList(), "night", backup=True, now_s=5)
    format_, (earlier,) = msgspec.msgpack.decode(
        encode_tokens(known), type=tuple[int, tuple[EarlierToken, ...]]
    )
    assert (earlier.name, earlier.read, earlier.admin) == ("night", (b"",), False)
    (token,) = decode_tokens(msgspec.msgpack.encode((format_, (earlier,)))).tokens
    assert access_of(token).read == (b"",)
    assert not access_of(token).backup


@pytest.mark.long
async def test_a_new_token_waits_until_the_cluster_knows_the_time(tmp_path, monkeypatch):
    """It is unknown for a moment after a node has started, and after a clock was corrected."""
    create_authority(tmp_path)
    create_node_certificate(tmp_path, tmp_path / "node", ["127.0.0.1"])
    monkeypatch.setenv("KVSTORE_CERTS", str(tmp_path))
    flows = iter([told_time(0), told_time(0), lowlevel.cluster_time])
    monkeypatch.setattr(lowlevel, "cluster_time", lambda *arguments: next(flows)(*arguments))
    async with running_cluster(
        tmp_path / "data", "", security=lambda: NodeSecurity(tmp_path / "node")
    ) as cluster:
        monkeypatch.setenv("KVSTORE_URL", f"kv://{cluster.sites[0].address}/?timeout={WAIT_S}")
        result = await to_virtual_thread(INVOKE, tokens, ["create", "first", "--admin"])
    assert result.exception is None


def test_no_token_is_created_while_the_time_stays_unknown(monkeypatch):
    monkeypatch.setattr(lowlevel, "run_flow", lambda *_: 0)
    url = f"kv://127.0.0.1:{free_ports(1)}/?timeout=0.01"
    result = INVOKE(tokens, ["create", "first", "--admin", "--url", url])
    assert "does not know the time" in str(result.exception)

"""How clients find their token, and what they say if the cluster does not use TLS."""

from pathlib import Path

import pytest

import kvstore
from kvstore.client.address import parse_url
from tests.support.node_harness import HOST, running
from tests.support.virtual_time import to_virtual_thread

pytestmark = pytest.mark.virtual_time


@pytest.mark.parametrize("text", ["a.b", "a.b\n", "a.b\r\n", "\ufeffa.b", "\ufeff a.b \r\n"])
def test_blanks_and_a_byte_order_mark_are_no_part_of_a_token(
    text: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Kubernetes gives a secret as its file was saved."""
    monkeypatch.setenv("KVSTORE_TOKEN", text)
    assert parse_url("kv://localhost").credentials.token == "a.b"
    file = tmp_path / "token"
    file.write_text(text, encoding="utf-8", newline="")
    monkeypatch.setenv("KVSTORE_TOKEN", f"@{file}\n")
    assert parse_url("kv://localhost").credentials.token == "a.b"


def test_an_address_and_a_folder_may_end_with_a_newline(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("KVSTORE_URL", "kv://db1,db2\n")
    monkeypatch.setenv("KVSTORE_CERTS", "/etc/certs\n")
    target = parse_url(None)
    assert target.seeds == ["db1:7401", "db2:7401"]
    assert str(target.credentials.certs) == "/etc/certs"


async def test_a_client_with_tls_is_told_that_the_cluster_has_none() -> None:
    async with running() as harness:
        url = f"kv://{HOST}:{harness.port}/?tls=true"

        def blocking() -> None:
            with kvstore.connect(url) as db:
                db.get("k", timeout=0.5)

        with pytest.raises(kvstore.Unavailable, match="this cluster does not use TLS: connect wit"):
            await to_virtual_thread(blocking)
        async with kvstore.connect_async(url) as db:
            with pytest.raises(kvstore.Unavailable, match="this cluster does not use TLS"):
                await db.get("k", timeout=0.5)

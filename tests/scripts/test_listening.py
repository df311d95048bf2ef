"""The address on which the bootstrap script lets a node listen."""

from types import SimpleNamespace

from scripts.bootstrap.listening import listening_host


def test_a_name_that_is_loopback_everywhere_gets_a_warning(monkeypatch, capsys):
    monkeypatch.setattr("socket.getaddrinfo", lambda *_, **__: [(("127.0.1.1", 0),)])
    machines = SimpleNamespace(bash=lambda *_: "127.0.1.1 STREAM db1")
    node = SimpleNamespace(name="n1", host="db1", is_loopback=False)
    assert listening_host(node, [node], machines) == "db1"
    assert "db1 resolves only to 127.0.1.1" in capsys.readouterr().err

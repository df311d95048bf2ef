"""The lists of machines that `bootstrap_cluster.sh --hosts` reads or refuses."""

import socket

import pytest

from scripts.bootstrap.hosts import given_hosts, settle_hosts
from scripts.bootstrap.options import UsageError, command_readings, parse


@pytest.fixture
def nodes(tmp_path, monkeypatch):
    """Return a function that gives the nodes of a list. Only the name w2 has an address."""
    resolve = socket.getaddrinfo

    def without_dns(host, port, flags=0):
        return resolve("10.0.0.2" if host == "w2" else host, port, flags=socket.AI_NUMERICHOST)

    monkeypatch.setattr(socket, "getaddrinfo", without_dns)

    def read(content, saved=(), user="", group=""):
        file = tmp_path / "machines"
        file.write_bytes(content if isinstance(content, bytes) else content.encode())
        return settle_hosts(saved, given_hosts(str(file), saved, user, group), "", {}).nodes

    return read


@pytest.mark.parametrize(
    "content",
    [
        "w1 w2\tw3",
        "w1 # first\r\n\r\nw2\rw3",
        "w1,w2, w3,\n",
        '"w1", "w2", "w3"',
        "w1\N{NO-BREAK SPACE}w2 w3",
        "---\n- w1\n- w2\n- w3",
        "w1 slots=4 max_slots=8\nw2 slots = 4\nw3 max-slots=2",
        "w1 ifhn=w1-ib\nw2 binding=user:0,1\nw3",
        "w1\nw1\nw2\nw2:7401\nw3",
        "w[1-3]",
        "[store]\nw[1:3]\n[store:vars]\nansible_host='{{ inventory_hostname }}'",
        "w1 rack=a\nw2 place='rack #4' # Ann's\nw3",
        "[store] # ours\nw[1:3] user=app\n[store:vars]\nport=5432",
        "[store]\nw1:22\nw2\nc\nc note= ansible_host=w3",
        "w[1:3]\n[a]\nw1\n[b]\nw[2:3]\n[ringkv:children]\na\nb",
        "; ours\n[store]\nw[1:2] rack='row 1'\nw3\n[store:vars]\nntp = a b\n[all:children]\nstore",
        "[store]\nw1\nw2\nw3\n[first]\nw1",
        "[store]\na ansible_host=w1\nw2\nw3\n[first]\na",
        "a ansible_host=w1\nw2\nw3\n[store]\na\nw2",
        "[store]\na ansible_host=w1\nw2\nw3\na rack=1",
        "a ansible_host=w1\nb ansible_host=w2 ansible_port=22\nw3",
        *("w1\r\nw2\r\nw3".encode(name) for name in ("utf-8-sig", "utf-16", "utf-16-be", "utf-32")),
        "# Zürich\nw1\nw2\nw3".encode("windows-1252"),
    ],
)
def test_a_list_is_read(nodes, content):
    assert [node.address for node in nodes(content)] == ["w1:7401", "w2:7401", "w3:7401"]


@pytest.mark.parametrize(
    ("content", "addresses"),
    [
        ("10.0.0.1 10.0.0.2", "10.0.0.1:7401 10.0.0.2:7401"),
        ("10.0.0.1 w2", "10.0.0.1:7401 w2:7401"),
        ("[::1]\n[fd00::2]:7402", "[::1]:7401 [fd00::2]:7402"),
        ("w1:443 w1:80:81 my_host.example.", "w1:443 w1:80 my_host.example.:7401"),
        ("w1\n-w2:7401:8401\n-\nw4", "w1:7401 w4:7401"),
        ("[10.0.0.1]\n[10.0.0.2]", "10.0.0.1:7401 10.0.0.2:7401"),
        ("w1 ansible_host=10.0.0.1\nw[1:2]", "10.0.0.1:7401 w2:7401"),
        ("w[01:05:2]", "w01:7401 w03:7401 w05:7401"),
        ("[a:b]-w[:1]", "a-w0:7401 a-w1:7401 b-w0:7401 b-w1:7401"),
        ("w[09:10].lan", "w09.lan:7401 w10.lan:7401"),
    ],
)
def test_addresses_and_ports_keep_their_meaning(nodes, content, addresses):
    assert " ".join(node.address for node in nodes(content)) == addresses


@pytest.mark.parametrize(
    ("content", "message"),
    [
        ("w1\nw2:8", "line 2: 8 in 'w2:8' may be MPI's number of processes"),
        ("w1 8", "line 1: '8' is neither"),
        ("10.0.0.1 w1 w1.lan", "line 1: 10.0.0.1 and w1 look like one machine"),
        ("w2,10.0.0.2", "line 1: 10.0.0.2 and w2 look like one machine"),
        ("[store]\nw1:2222", "line 2: 2222 in 'w1:2222' may be Ansible's port"),
        ("[store]\nw1 ansible_port=2222", "line 2: remove 'ansible_port=2222'"),
        ("[store]\nw1\n[store:vars]\nansible_user=ops", "line 4: .* add --ssh-user ops"),
        ("ops@w1", "line 1: .* add --ssh-user ops"),
        ("[all]\nw1\nw2\n[db]\nw1\n[web]\nw2", r"line 6: \[web\] has only 1 of the 2 .* --group"),
        ("w[1:2]\n[db]\nw1\n[web]\nw2\n[site:children]\ndb\nweb", "line 4: .* db, web, site, all"),
        ("[site]\nw1\nw2\n[ringkv]\nw1", r"line 4: \[ringkv\] has only 1"),
        ("[db]\nw1\n[db:vars]\nansible_host={{name}}.lan", "line 4: .* is neither"),
        ("w[1:3:0]", "line 1: the range"),
        ("w[1:100][1:100]", "line 1: the range"),
        ("[web]\nw1\n[store]\nw2", r"line 4: \[store\] is a second group"),
        ("all:\n  hosts:\n    w1:", "line 1: 'all:' is not HOST"),
        ("w1 zone=a", "line 1: 'zone=a' is neither"),
        ("w1 slots=2,w2", "line 1: 'slots=2,w2' is neither"),
        ("w1 cpu=2,w2", "line 1: 'cpu=2,w2' is neither"),
        ("slots=2", "line 1: 'slots=2' needs a host"),
        ("w1;w2", "line 1: 'w1;w2' is neither"),
        ("10.0.0.256", "line 1: .* is neither"),
        ("10.0.0.1-3", "line 1: .* is neither"),
        ("w1:70000", "line 1: the ports"),
        ("fd00::1", "line 1: .* in brackets"),
        ("w[3-1]", "line 1: the range"),
        ("'w1", "line 1: a quote is not closed"),
        ("w1\nbüro".encode("windows-1252"), "line 2: .* is neither"),
        ("", "names no machine"),
        ("# later\n[store]\n", "names no machine"),
    ],
)
def test_a_list_is_refused_with_its_line(nodes, content, message):
    with pytest.raises(UsageError, match=message):
        nodes(content)


SITE = """\
gate ansible_host=10.0.0.9 ansible_port=2222
db1:22 ansible_host=10.0.0.1
[web]
web1:2222 ansible_user=deploy
[rack1]
db1
[rack2]
db2
[db:children]
rack1
rack2
[db:vars]
ansible_user=ops
[all:vars]
ansible_user=root
[empty]
[misspelt:children]
rack3
"""


def test_a_group_is_chosen_with_its_children_and_only_its_settings_count(nodes):
    assert [node.host for node in nodes(SITE, user="ops", group="db")] == ["10.0.0.1", "db2"]


@pytest.mark.parametrize(
    ("group", "message"),
    [
        ("rack2", "line 13: .* add --ssh-user ops"),
        ("ungrouped", "line 15: .* add --ssh-user root"),
        ("web", "line 4: 2222 in 'web1:2222'"),
        ("store", r"no group \[store\]; the groups are web, rack1"),
        ("empty", "has no machine"),
        ("misspelt", r"line 18: there is no group \[rack3\]"),
    ],
)
def test_a_group_is_refused(nodes, group, message):
    with pytest.raises(UsageError, match=message):
        nodes(SITE, group=group)


def test_machines_that_are_nodes_already_may_be_in_separate_groups(nodes, capsys):
    racks = "w1\nw2\n[rack1]\nw1\n[rack2]\nw2"
    assert len(nodes(racks, group="all")) == 2
    assert capsys.readouterr().err == ""
    assert len(nodes(racks, saved=["w1", "w2:7401:8401"])) == 2
    assert "line 5: [rack2] has only 1 of the 2 machines, but all" in capsys.readouterr().err


def test_an_address_in_host_vars_is_mentioned(nodes, tmp_path, capsys):
    (tmp_path / "host_vars").mkdir()
    (tmp_path / "host_vars" / "w1.yml").write_text("ansible_host: 10.0.0.1")
    nodes("[db]\nw1")
    assert "w1.yml has ansible_host" in capsys.readouterr().err


def test_a_group_needs_an_inventory():
    assert parse(["--hosts", "site", "--group", "db"]).group == "db"
    with pytest.raises(UsageError, match="add --hosts FILE"):
        parse(["--group", "db"])


def test_earlier_runs_and_options_settle_what_a_list_means(nodes):
    assert [node.address for node in nodes("", saved=["w1"])] == ["w1:7401"]
    assert [node.address for node in nodes("w1:80", saved=["w1:80"])] == ["w1:80"]
    assert [node.address for node in nodes("ops@w1", user="ops")] == ["w1:7401"]


@pytest.mark.parametrize(
    "text", ["/Ann's bin/python -m kvstore", "\"/Ann's bin/python\" -m 'kvstore'"]
)
def test_the_path_of_a_program_may_be_quoted_or_not(text):
    assert ["/Ann's bin/python", "-m", "kvstore"] in command_readings(text)


def test_the_nightly_backup_needs_a_supported_url(tmp_path):
    assert parse(["--service", "--backup", "kv://other/b"]).backup == "kv://other/b"
    (tmp_path / "service").touch()  # an earlier run has installed services
    for services in (["--service"], ["--dir", str(tmp_path)]):
        with pytest.raises(UsageError, match="does not support nfs://"):
            parse([*services, "--backup", "nfs://bucket/x"])


def test_the_nightly_backup_takes_file_urls_and_buckets(monkeypatch):
    monkeypatch.delenv("AWS_SESSION_TOKEN", raising=False)
    assert parse(["--service", "--backup", "file:///mnt/a%20b"]).backup == "/mnt/a b"
    assert parse(["--service", "--backup", "s3://bucket/x"]).backup == "s3://bucket/x"
    with pytest.raises(UsageError, match="without credentials"):
        parse(["--service", "--backup", "s3://key:secret@bucket/x"])
    monkeypatch.setenv("AWS_SESSION_TOKEN", "dummy")
    with pytest.raises(UsageError, match="will expire"):
        parse(["--service", "--backup", "s3://bucket/x"])


def test_options_that_a_run_does_not_use_are_not_refused():
    options = parse(["--backup", "backups", "--remote-kvstore", ""])
    assert (options.backup, options.remote_kvstore) == ("backups", "kvstore")

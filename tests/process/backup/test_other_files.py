"""A backup folder may hold files of other programs, and backups that the user has renamed."""

import pytest

import kvstore
from tests.support.cluster_processes import command_here

DATE = "2020-01-02T03.04.05.000006Z"


@pytest.fixture
def run(node_url, node_db, tmp_path):
    node_db.put("color", "red")

    def run(command, *options, status=0):
        done = command_here(command, str(tmp_path), *options, url=node_url)
        assert done.returncode == status, done.stderr
        return done

    return run


@pytest.mark.parametrize("content", [b"\0\5\x16\7", b'{"format": 7}'])
def test_files_of_other_programs_stay_and_stop_nothing(run, tmp_path, content, caplog):
    strays = [f"._{DATE}.backup", "shop.backup", "video.partial"]
    others = ["sql/a.part", "values/a.20200102.part", "values/prod.yaml", "pieces/@eaDir/info"]
    for name in strays + others:
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_bytes(content)
    for command in ("backup --keep 1", "backup --list", "backup --check", "restore --replace"):
        warnings = run(*command.split()).stderr
        assert all(warnings.count(f"ignoring {name}") == 1 for name in strays)
    with kvstore.open(tmp_path, read_only=True) as backup:
        assert backup.get("color") == "red"
    assert "ignoring shop.backup" in caplog.text
    assert all((tmp_path / name).read_bytes() == content for name in strays + others)


@pytest.mark.long
def test_other_keys_of_a_folder_in_a_cluster_stay(fresh, node_url):
    others = {"b/shop.backup": {"rows": 1}, "b/a.partial": "text", "b/values/prod": b"yaml"}
    with kvstore.connect(fresh.url, timeout=60) as db:
        db.put_many(others)
        place = f"{fresh.url.partition(',')[0]}/b"
        done = command_here("backup", place, "--keep", "1", url=node_url)
        assert done.returncode == 0, done.stderr
        assert db.get_many(list(others)) == others


@pytest.mark.parametrize("name", ["keep.backup", ".keep.partial", f"keep_{DATE}.backup"])
def test_a_renamed_backup_keeps_its_files_and_its_place_in_the_order(run, node_db, tmp_path, name):
    first = run("backup").stdout.split()[0]
    node_db.put("color", "blue")
    run("backup")
    (tmp_path / first).rename(tmp_path / name)
    run("restore", "--replace")
    assert node_db.get("color") == "blue"
    run("backup", "--keep", "1")
    last = run("backup", "--keep", "1").stdout.split()[0]
    listed = run("backup", "--list").stdout.splitlines()
    assert [line.split()[0] for line in listed] == [name, last]
    run("restore", "--replace", "--name", name)
    assert node_db.get("color") == "red"


@pytest.mark.parametrize("name", [f"{DATE}.backup", f"{DATE}_{DATE}.partial"])
def test_an_unreadable_file_with_a_generated_name_is_damage(run, tmp_path, name):
    (tmp_path / name).touch()
    assert f"{name} is damaged" in run("backup", "--keep", "1", status=2).stderr


@pytest.mark.parametrize(
    "command", ["backup", "backup --list", "backup --check", "restore --replace"]
)
def test_a_url_is_never_a_local_folder(node_url, tmp_path, monkeypatch, command):
    def run(command, place):
        return command_here(*command.split(), place, url=node_url)

    monkeypatch.chdir(tmp_path)
    refused = run(command, "nfs://bucket/x")
    assert refused.returncode == 2
    assert "nfs:// is not supported" in refused.stderr
    assert not [*tmp_path.iterdir()]
    assert run("backup", "nfs:/bucket/x").returncode == 0
    assert "use ./nfs:/bucket/x" in run(command, "nfs://bucket/x").stderr
    assert run(command, "./nfs:/bucket/x").returncode == 0
    with pytest.raises(kvstore.BadRequest, match=r"use \./nfs:/bucket/x"):
        kvstore.open("nfs://bucket/x", read_only=True)


def test_a_file_url_names_a_local_folder(node_url, node_db, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    node_db.put("color", "red")
    folder = tmp_path / "a b"
    assert command_here("backup", folder.as_uri(), url=node_url).returncode == 0
    assert "absolute path" in command_here("backup", "file://a/b", url=node_url).stderr
    assert [*tmp_path.iterdir()] == [folder]
    with kvstore.open(folder.as_uri(), read_only=True) as backup:
        assert backup.get("color") == "red"

"""Options that select keys, if they are repeated or empty."""

import pytest

import kvstore
from tests.support.cluster_processes import command_here


def run(*words):
    done = command_here(*map(str, words))
    return done.returncode, done.stdout + done.stderr


@pytest.mark.parametrize("command", [("restore", "folder"), ("dump", "-"), ("delete", "--yes")])
def test_different_prefixes_are_refused_before_anything_is_done(command):
    status, text = run(*command, "--prefix", "a:", "--prefix", "{a:", "--url", "kv+file:///no/such")
    assert status == 2
    assert "'a:' and '{a:'" in text
    assert "once for each prefix" in text


@pytest.fixture
def db(monkeypatch):
    with kvstore.open(":memory:") as store:
        store.put_many({"a b:1": 1, "b:1": 2, "7:1": 3})
        monkeypatch.setattr(kvstore.Client, "__exit__", lambda *_: None)
        for module in ("data", "files.copy", "files.load"):
            monkeypatch.setattr(f"kvstore.cli.{module}.connect", lambda *_: store)
        yield store
        store.close()


def test_the_same_prefix_may_be_repeated(db):
    assert run("delete", "--yes", "--prefix", "b:", "--prefix", "b:") == (0, "1\n")


@pytest.mark.parametrize(
    ("setting", "key"), [('"a b:"', "a b:1"), ("7", "7:1"), ("2026-12-30", "2026-12-30:1")]
)
def test_a_prefix_in_the_configuration_file_is_a_default(db, tmp_path, setting, key):
    db.put(key, 1)
    config = tmp_path / "config.toml"
    config.write_text(f"[delete]\nprefix = {setting}")
    assert run("--config", config, "delete", "--yes", "--prefix", "b:") == (0, "1\n")
    assert db.get(key)
    assert run("--config", config, "delete", "--yes") == (0, "1\n")
    assert db.get(key) is None


@pytest.mark.parametrize("setting", ["[]", "{}", "{b = 1}"])
@pytest.mark.parametrize("command", [("restore", "folder"), ("dump", "-"), ("delete", "--yes")])
def test_a_setting_that_names_no_prefix_is_refused(db, tmp_path, command, setting):
    config = tmp_path / "config.toml"
    config.write_text(f"[{command[0]}]\nprefix = {setting}")
    status, text = run("--config", config, *command)
    assert status == 2
    assert "'--prefix': the configuration file must give a string" in text


def test_other_options_that_select_keys_take_the_last_value_and_warn(db, tmp_path):
    warning = "kvstore: --start is repeated, and only the last one counts: 'b'\n"
    words = ["scan", "--ordered", "-o", "json", "-o", "name", "--start", "a", "--start", "b"]
    assert run(*words) == (0, f"b:1\n{warning}")
    (tmp_path / "rows.csv").write_text("key,value\nx,1\ny,2\n")
    status, text = run("load", tmp_path / "rows.csv", "--only", "x", "--only", "y")
    assert (status, db.get_many(["x", "y"])) == (0, {"y": "2"})
    assert "kvstore: --only is repeated" in text


def test_a_repeated_table_and_replaced_rows_get_remarks(db, tmp_path):
    dump = tmp_path / "shop.sql"
    dump.write_text("COPY t (a, b) FROM stdin;\n1\t1\n1\t2\n\\.\n")
    status, text = run("load", dump, "--table", "other", "--table", "t", "--key", "a")
    assert (status, db.get("1")) == (2, {"a": "1", "b": "2"})
    assert "kvstore: --table is repeated" in text
    assert "--key FIELD,FIELD" in text


def test_the_remark_on_a_repeated_key_names_the_form_for_several_fields(db, tmp_path):
    (tmp_path / "rows.csv").write_text("a,b\n1,2\n")
    status, text = run("load", tmp_path / "rows.csv", "--key", "a", "--key", "b")
    assert (status, db.get("2")) == (0, {"a": "1", "b": "2"})
    assert (
        "only the last one counts: 'b'. To combine several fields, write --key FIELD,FIELD" in text
    )


@pytest.mark.parametrize("is_configured", [False, True])
@pytest.mark.parametrize(
    ("command", "option", "advice"),
    [
        ("restore folder --exact --yes", "prefix", "add --all"),
        ("restore folder --keep-existing", "prefix", "add --all"),
        ("restore folder --replace --prefix a:", "into", "leave out --into"),
        ("restore folder --exact --all", "into", "leave out --into"),
        ("load rows.csv", "only", "add --all"),
        ("load rows.csv --all", "prefix", "leave out --prefix"),
    ],
)
def test_an_empty_prefix_is_refused(tmp_path, command, option, advice, is_configured):
    words = command.split()
    config = tmp_path / "config.toml"
    config.write_text(f'[{words[0]}]\n{option} = ""' if is_configured else "")
    given = [] if is_configured else [f"--{option}", ""]
    status, text = run("--config", config, *words, *given, "--url", "kv+file:///no/such")
    assert status == 2
    assert f"--{option} is empty" in text
    assert advice in text


def test_all_confirms_that_every_row_is_loaded(db, tmp_path):
    (tmp_path / "rows.csv").write_text("key,value\nx,1\ny,2\n")
    status, _ = run("load", tmp_path / "rows.csv", "--only", "x", "--all")
    assert (status, db.get_many(["x", "y"])) == (0, {"x": "1"})
    status, _ = run("load", tmp_path / "rows.csv", "--only", "", "--all")
    assert (status, db.get_many(["x", "y"])) == (0, {"x": "1", "y": "2"})


@pytest.mark.parametrize("root", ["kv://", "kv:"])
def test_a_folder_is_copied_to_the_empty_prefix_only_with_all(db, tmp_path, root):
    db.put("config", b"live")
    (tmp_path / "config").write_bytes(b"new")
    status, text = run("cp", "-r", tmp_path, root)
    assert (status, db.get("config")) == (2, b"live")
    assert "add --all" in text
    status, _ = run("cp", "-r", tmp_path, root, "--all")
    assert (status, db.get("config")) == (0, b"new")
    assert run("cp", tmp_path / "config", root) == (0, "1 copied\n")


def test_an_empty_source_is_not_the_working_directory(db, tmp_path, monkeypatch):
    (tmp_path / "ca.key").write_bytes(b"secret")
    monkeypatch.chdir(tmp_path)
    status, text = run("cp", "-r", "", "kv://runs/")
    assert (status, db.count("runs/")) == (2, 0)
    assert "SOURCE is empty" in text

"""An installed ringkv works beside a user's own `cluster.py`, wherever it was built from."""

import shutil
import subprocess
import sys
import tarfile
import venv
from contextlib import contextmanager
from pathlib import Path
from zipfile import ZipFile

import aiohttp
import pytest

from tests.support.local_clusters import free_ports
from tests.support.paths import ROOT

pytestmark = pytest.mark.long


PROGRAM = """
import cluster, kvstore, kvstore.cluster.ballot
assert cluster.MINE
assert kvstore.__file__.startswith(PREFIX), kvstore.__file__
with kvstore.open("data") as db:
    db.put("k", [1, 2])
    assert db.get("k") == [1, 2]
"""


def run(*command, cwd):
    done = subprocess.run(command, cwd=cwd, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    return done.stdout


def build(kind, source, target):
    """Build an sdist or a wheel of the project in `source`."""
    code = f"import sys; from hatchling import build; build.build_{kind}(sys.argv[1])"
    target.mkdir()
    run(sys.executable, "-c", code, str(target), cwd=source)
    (built,) = target.iterdir()
    return built


@pytest.fixture(scope="module")
def wheel(tmp_path_factory):
    """The wheel that is built from the sdist, as `pip install` of an sdist does it."""
    directory = tmp_path_factory.mktemp("build")
    shutil.unpack_archive(build("sdist", ROOT, directory / "sdist"), directory)
    (source,) = directory.glob("ringkv-*")
    return build("wheel", source, directory / "wheel")


@pytest.fixture(scope="module")
def environment(wheel, tmp_path_factory):
    """An environment that holds the wheel, and sees the packages of this one but not its ringkv."""
    directory = tmp_path_factory.mktemp("environment")
    venv.create(directory, with_pip=False)
    python = directory / "bin" / "python"
    pip = (sys.executable, "-m", "pip", "--python", str(python), "--disable-pip-version-check")
    run(*pip, "install", "--quiet", "--no-index", "--no-deps", str(wheel), cwd=directory)
    (packages,) = directory.glob("lib/python*/site-packages")
    (packages / "dependencies.pth").write_text(str(Path(aiohttp.__file__).parents[1]))
    return directory


@pytest.fixture
def project(tmp_path):
    """A user's directory with a module of their own that has the name of our core."""
    (tmp_path / "cluster.py").write_text("MINE = True\n")
    return tmp_path


@contextmanager
def running_node(environment, directory):
    """Yield a function that runs `kvstore` commands at a node of the installed package."""
    port = free_ports(2)
    kvstore = str(environment / "bin" / "kvstore")
    options = ("--port", str(port), "--http-port", str(port + 1))
    with (directory / "log").open("wb") as log:
        node = subprocess.Popen([kvstore, "serve", *options], cwd=directory, stdout=log, stderr=log)
    try:
        url = f"kv://127.0.0.1:{port}"
        yield lambda *arguments: run(
            kvstore, *arguments, "--url", url, "--timeout", "60", cwd=directory
        )
    finally:
        node.terminate()
        node.wait()


@pytest.mark.long
def test_the_sdist_gives_the_wheel_of_the_checkout(wheel, tmp_path):
    names = ZipFile(wheel).namelist()
    assert sorted(names) == sorted(ZipFile(build("wheel", ROOT, tmp_path / "wheel")).namelist())
    assert {name.split("/")[0].split("-")[0] for name in names} == {"kvstore", "ringkv"}
    assert wheel.name.endswith("-py3-none-any.whl")


def test_packages_have_the_projects_files_and_no_others(tmp_path):
    if not (ROOT / ".git").exists():
        pytest.skip("only git knows the project's files")
    tracked = run("git", "ls-files", "-z", cwd=ROOT).split("\0")
    files = {name for name in tracked if (ROOT / name).is_file() and "/." not in f"/{name}"}
    source = tmp_path / "source"
    for folder in {(source / name).parent for name in files} | {source / "certs"}:
        folder.mkdir(parents=True, exist_ok=True)
        for stray in ("ca.key", ".env", "token", "secret.yaml", "credentials.json"):
            (folder / stray).touch()
    for name in files:
        shutil.copy(ROOT / name, source / name)

    with tarfile.open(build("sdist", source, tmp_path / "sdist")) as sdist:
        packed = {name.partition("/")[2] for name in sdist.getnames()}
    assert packed == files | {"PKG-INFO"}, "see `include` in pyproject.toml"
    with ZipFile(build("wheel", source, tmp_path / "wheel")) as wheel:
        packed = {name for name in wheel.namelist() if ".dist-info/" not in name}
    core = {f"kvstore/{name}" for name in files if name.startswith("cluster/")}
    assert packed == core | {name for name in files if name.startswith("kvstore/")}


def test_a_node_serves(environment, project):
    with running_node(environment, project) as kvstore:
        kvstore("put", "greeting", "hello")
        assert kvstore("get", "greeting") == "hello\n"


def test_the_embedded_store_opens(environment, project):
    (project / "program.py").write_text(f"PREFIX = {str(environment)!r}\n{PROGRAM}")
    run(str(environment / "bin" / "python"), "program.py", cwd=project)

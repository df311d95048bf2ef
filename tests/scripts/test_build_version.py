"""A build has the release's number, and builds of different sources can be told apart."""

import ast
import re
import shutil
import subprocess
from importlib.metadata import version

import pytest

import kvstore
from scripts.build_version import build_version
from tests.support.paths import ROOT


def project(folder):
    (folder / "kvstore").mkdir(parents=True)
    (folder / "kvstore" / "__init__.py").write_text('__version__ = "7.1.0"\n')
    return folder


def test_the_installed_package_has_the_number_of_the_source():
    assert version("ringkv").partition("+")[0] == kvstore.__version__


@pytest.mark.skipif(not shutil.which("git"), reason="needs git")
def test_commits_and_changes_have_versions_of_their_own(tmp_path):
    def git(*arguments):
        author = "-c", "user.name=test", "-c", "user.email=test@example.com"
        subprocess.run(["git", *author, *arguments], cwd=tmp_path, check=True, capture_output=True)

    source = project(tmp_path) / "kvstore" / "__init__.py"
    assert build_version(tmp_path) == "7.1.0"
    git("init")
    git("add", ".")
    git("commit", "--no-gpg-sign", "-m", "first")
    versions = [build_version(tmp_path)]
    assert re.fullmatch(r"7\.1\.0\+g[0-9a-f]{9}", versions[0])
    source.touch()
    assert build_version(tmp_path) == versions[0]
    for change in ("a = 1\n", "a = 2\n"):
        source.write_text(source.read_text() + change)
        versions.append(build_version(tmp_path))
    git("commit", "--no-gpg-sign", "-am", "second")
    assert len({*versions, build_version(tmp_path)}) == 4
    assert build_version(project(tmp_path / "archive")) == "7.1.0"


def test_an_older_python_can_read_it_so_that_pip_names_the_required_one():
    ast.parse((ROOT / "scripts/build_version.py").read_text(), feature_version=(3, 9))

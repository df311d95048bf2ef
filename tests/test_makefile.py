"""The first command of a newcomer, on a machine that lacks something, in a folder with a space."""

import json
import os
import platform
import shutil
import subprocess
import sys
import venv
from pathlib import Path

import pytest

from tests.support.paths import ROOT

PYTHON = Path(sys._base_executable)


@pytest.fixture
def project(tmp_path):
    folder = tmp_path / "my project"
    (folder / "cluster" / "replication").mkdir(parents=True)
    (folder / "kvstore").mkdir()
    (folder / "locks").mkdir()
    (folder / "scripts").mkdir()
    for name in (
        "Makefile",
        "scripts/find_python.sh",
        "scripts/install_python.sh",
        "locks/uv.lock",
    ):
        shutil.copy(ROOT / name, folder / name)
    for name in ("locks/build.lock", "pyproject.toml", "kvstore/__init__.py"):
        (folder / name).touch()
    return folder


def make(project, *arguments, path=os.environ["PATH"], **variables):
    environment = {"PATH": str(path), "HOME": str(project), "PIP_NO_INDEX": "1", **variables}
    command = [shutil.which("make"), *arguments]
    return subprocess.run(
        command, cwd=project, env=environment, capture_output=True, text=True, check=False
    )


def too_new(file, *, has_pip=False):
    """Write a program that is this Python, but calls itself 3.99 in a ``-c`` program."""
    file.parent.mkdir(parents=True, exist_ok=True)
    program = "import sys; sys.version_info = (3, 99, 0); $2"
    lines = [
        "#!/bin/sh",
        f'[ "$1" = -c ] && exec "{PYTHON}" -c "{program}"',
        f'exec "{sys.executable}" "$@"' if has_pip else "exit 1",
    ]
    file.write_text("\n".join(lines))
    file.chmod(0o755)
    return file


def test_an_installed_python_that_can_run_a_node_is_taken(project):
    programs = too_new(project / "bin" / "python3").parent
    (programs / "python3.14").symlink_to(PYTHON)
    assert PYTHON.samefile(make(project, "python", path=programs).stdout.strip())


def test_if_no_python_can_be_installed_make_says_how_to_get_one(project):
    done = make(project, "install", path=too_new(project / "bin" / "python3").parent)
    assert done.returncode
    assert "is Python 3.99" in done.stderr
    assert "Python could not be installed" in done.stderr
    assert "uv python install" in done.stderr
    assert not (project / ".venv").exists()


def test_nothing_is_installed_for_make_python_or_in_place_of_a_chosen_python(project):
    python = too_new(project / "bin" / "python3")
    for arguments in (["python"], ["install", f"PYTHON={python}"]):
        done = make(project, *arguments, path=python.parent)
        assert "uv python install" in done.stderr
        assert "Installing" not in done.stderr


@pytest.fixture(scope="module")
def uv_wheels(tmp_path_factory):
    """A folder with the wheel of the locked uv."""
    folder = tmp_path_factory.mktemp("wheels")
    download = ["download", "--quiet", "-r", ROOT / "locks/uv.lock", "--dest", folder]
    subprocess.run([sys.executable, "-m", "pip", *download], check=True)
    return folder


@pytest.fixture(scope="module")
def python_downloads(tmp_path_factory):
    """uv's list of downloads. Its only entry is a local archive, which starts this Python."""
    folder = tmp_path_factory.mktemp("downloads")
    program, library = folder / "python/bin/python3.14", folder / "python/lib/python3.14"
    program.parent.mkdir(parents=True)
    program.write_text(f'#!/bin/sh\nexec "{PYTHON}" "$@"\n')
    program.chmod(0o755)
    program.with_name("python3").symlink_to(program.name)
    library.mkdir(parents=True)
    header = "# system configuration generated and used by the sysconfig module"
    (library / "_sysconfigdata__linux.py").write_text(f"{header}\nbuild_time_vars = {{}}\n")
    archive = shutil.make_archive(folder / "python", "gztar", folder, "python")
    entry = {
        "name": "cpython",
        "arch": {"family": platform.machine()},
        "os": "linux",
        "libc": "gnu",
        "major": 3,
        "minor": 14,
        "patch": 0,
        "url": Path(archive).as_uri(),
    }
    (folder / "list.json").write_text(json.dumps({"cpython-3.14.0": entry}))
    return folder / "list.json"


@pytest.mark.libraries
@pytest.mark.skipif(sys.platform != "linux", reason="the archive is for Linux")
@pytest.mark.parametrize("uv", ["installed", "too old", "missing"])
def test_make_installs_a_python_into_the_checkout(project, uv, uv_wheels, python_downloads):
    home = project.with_name("home")
    programs = too_new(home / "bin" / "python3", has_pip=uv != "installed").parent
    (programs / "rm").symlink_to(shutil.which("rm"))
    if uv == "installed":
        shutil.unpack_archive(next(uv_wheels.iterdir()), home / "wheel", "zip")
        next(home.glob("wheel/*/scripts/uv")).rename(programs / "uv").chmod(0o755)
    elif uv == "too old":
        (programs / "uv").symlink_to(shutil.which("false"))
    files_at_home = set(home.rglob("*"))
    variables = {
        "HOME": str(home),
        "PIP_FIND_LINKS": str(uv_wheels),
        "UV_PYTHON_DOWNLOADS_JSON_URL": str(python_downloads),
    }
    done = make(project, ".venv/pyvenv.cfg", path=programs, **variables)
    assert done.returncode == 0, done.stderr
    assert "Installing Python 3.14" in done.stderr
    assert PYTHON.samefile(project / ".venv/bin/python")
    assert set(home.rglob("*")) == files_at_home
    assert make(project, "python", path=programs).returncode == 0


def test_python_is_a_file_with_spaces_or_a_command(project):
    link = project / "my python"
    link.symlink_to(PYTHON)
    for python in (link, f"'{link}' -I"):
        assert PYTHON.samefile(make(project, "python", f"PYTHON={python}").stdout.strip())


@pytest.mark.parametrize("left", ["without pip", "too new"])
@pytest.mark.long
@pytest.mark.longest
def test_an_environment_that_cannot_work_is_made_again(project, left):
    """Debian without python3-venv makes a .venv that has Python and no pip, and fails."""
    if left == "without pip":
        venv.create(project / ".venv", with_pip=False, symlinks=True)
    else:
        too_new(project / ".venv/bin/python")
    make(project, ".venv/pyvenv.cfg", f"PYTHON={sys.executable}")
    assert PYTHON.samefile(project / ".venv/bin/python")
    subprocess.run([project / ".venv/bin/python", "-c", "import pip"], check=True)


def test_a_good_environment_is_kept_also_if_python_is_refused(project):
    venv.create(project / ".venv", with_pip=False, symlinks=True)
    (packages,) = project.glob(".venv/lib/*/site-packages")
    (packages / "pip.py").touch()
    (project / ".venv/installed").touch()
    assert make(project, "install").returncode == 0
    assert make(project, "install", f"PYTHON={sys.executable}").returncode == 0
    assert "3.99" in make(project, "install", f"PYTHON={too_new(project / 'new')}").stderr
    assert (packages / "pip.py").exists()

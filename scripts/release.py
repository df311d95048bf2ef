"""Build a release into ``dist/``, and check each file by installing it: ``make release``.

The wheel and the sdist are installed into new environments by the lock file. The image file is
loaded and run. In each, a node has to store and return a key. The number of the release is
`kvstore.__version__`.
"""

import argparse
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from kvstore.cli.local.local_cluster import next_free_port

ROOT: Final = Path(__file__).parents[1]
DIST: Final = ROOT / "dist"
LOCK: Final = ROOT / "requirements.lock"
START_TIMEOUT_S: Final = 100
IMAGE_NAMES: Final = ("docker.io/library/ringkv", "localhost/ringkv")
"""What ``ringkv`` means to Docker, and to Podman. The image has both names, so that loading it
replaces an earlier release in either tool."""


def build() -> tuple[Path, Path]:
    """Build the sdist, and the wheel from it, as `pip install` of an sdist does."""
    shutil.rmtree(DIST, ignore_errors=True)
    _run(sys.executable, "-m", "hatchling", "build", "--target", "sdist", "--directory", DIST)
    (sdist,) = DIST.glob("*.tar.gz")
    options = ("--quiet", "--no-deps", "--no-build-isolation", "--wheel-dir", DIST)
    _run(sys.executable, "-m", "pip", "wheel", *options, sdist)
    (wheel,) = DIST.glob("*.whl")
    shutil.copy(LOCK, DIST)
    return sdist, wheel


def check_package(package: Path) -> None:
    """Install a package into a new environment, and use a node of it."""
    with tempfile.TemporaryDirectory() as folder:
        _run(sys.executable, "-m", "venv", folder)
        pip = (
            f"{folder}/bin/pip",
            "--disable-pip-version-check",
            "install",
            "--quiet",
            "--no-deps",
        )
        _run(*pip, "--require-hashes", "-r", LOCK)
        _run(*pip, package)
        port = next_free_port(17_401, set())
        ports = ("--port", str(port), "--http-port", str(next_free_port(port, {port})))
        kvstore = f"{folder}/bin/kvstore"
        with (
            (Path(folder) / "log").open("wb") as log,
            subprocess.Popen([kvstore, "serve", *ports], cwd=folder, stderr=log) as node,
        ):
            try:
                check_node([kvstore], port)
            finally:
                node.terminate()


def check_node(kvstore: Sequence[str], port: int) -> None:
    """Store and read a key."""
    options = ("--url", f"kv://127.0.0.1:{port}", "--timeout", str(START_TIMEOUT_S))
    _run(*kvstore, "put", "greeting", "hello", *options)
    answer = _run(*kvstore, "get", "greeting", *options)
    assert answer == "hello\n", answer


def build_image(wheel: Path, tool: str, base: str) -> Path:
    """Build the container image from the wheel and the lock file, and save it as a file."""
    release = wheel.name.split("-")[1].replace("+", "-")
    tags = [f"{name}:{tag}" for name in IMAGE_NAMES for tag in (release, "latest")]
    options = [f"--tag={tag}" for tag in tags]
    if base:
        options += ["--build-arg", f"BASE={base}"]
    if tool == "podman":
        options += ["--format", "docker"]  # the other format has no health check
    with tempfile.TemporaryDirectory() as folder:
        for file in (wheel, LOCK, ROOT / "deploy" / "healthy.py"):
            shutil.copy(file, folder)
        _run(tool, "build", *options, "--file", ROOT / "deploy" / "Containerfile", folder)
    image = DIST / f"ringkv-{release}-image.tar"
    _run(tool, "save", "--output", image, *tags)
    return image


def check_image(image: Path, tool: str) -> None:
    """Load the image file, and use a node of it."""
    loaded = _run(tool, "load", "--input", image).split()[-1]
    container = _run(tool, "run", "--detach", loaded, "serve", "--host", "127.0.0.1").strip()
    try:
        check_node([tool, "exec", container, "kvstore"], 7401)
        _run(tool, "exec", container, "python", "/opt/ringkv/healthy.py")
    finally:
        _run(tool, "rm", "--force", container)


def _run(*command: str | Path) -> str:
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    if done.returncode:
        sys.exit(f"{' '.join(map(str, command))}:\n{done.stdout}{done.stderr}")
    return done.stdout


def main() -> None:
    """Build and check everything, and print the files."""
    parser = argparse.ArgumentParser(description="Build a release into dist/, and check it.")
    parser.add_argument(
        "--no-image", action="store_true", help="build only the wheel and the sdist"
    )
    parser.add_argument("--base", default="", help="the image to build on [python:3.14-slim]")
    arguments = parser.parse_args()
    tool = next(filter(shutil.which, ("podman", "docker")), None)
    if tool is None and not arguments.no_image:
        sys.exit("the image needs podman or docker; without it: make release ARGS=--no-image")
    begun = time.monotonic()
    packages = build()
    for package in packages:
        check_package(package)
        print(f"{package.relative_to(ROOT)}  installed and checked", flush=True)
    if tool is not None and not arguments.no_image:
        image = build_image(packages[1], tool, arguments.base)
        check_image(image, tool)
        print(f"{image.relative_to(ROOT)}  loaded and checked")
    print(f"in {time.monotonic() - begun:.0f} s")


if __name__ == "__main__":
    main()

#!/bin/sh
# Install a Python that can run a node into ./.python, with uv. Nothing outside that folder changes.
#
# The user's uv is tried first. If there is none, or it fails as old ones do, pip installs the locked one.

folder=$PWD/.python
tools=$folder/tools
lock=$PWD/locks/uv.lock

# install_with UV: let this uv download Python.
install_with() {
  "$1" python install 3.14 --install-dir "$folder" --no-bin --no-cache
}

# fetch_uv PYTHON: install uv with the pip of this Python, which may be of any version.
fetch_uv() (
  cd / # in the checkout, pyenv offers only the Python of .python-version
  python=$1
  if ! "$python" -m pip --version > /dev/null 2>&1; then # many systems have pip only in a venv
    "$python" -m venv --clear "$tools/venv" > /dev/null 2>&1 || return
    python=$tools/venv/bin/python
  fi
  PIP_USER=0 PIP_REQUIRE_VIRTUALENV=0 "$python" -m pip install --quiet --disable-pip-version-check \
    --no-cache-dir --no-deps --only-binary :all: --require-hashes -r "$lock" --upgrade --target "$tools/uv"
)

echo "This machine has no Python that can run a node. Installing Python 3.14 into $folder with uv ..."
command -v uv > /dev/null && install_with uv && exit
trap 'rm -rf "$tools"' EXIT
{ fetch_uv python3 || fetch_uv python; } && install_with "$tools/uv/bin/uv" && exit
echo 'Python could not be installed.' >&2
exit 1

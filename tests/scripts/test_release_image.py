"""The names of the image that `make release` saves."""

import json
import shutil
import tarfile

import pytest

from scripts import release


@pytest.mark.long
@pytest.mark.skipif(not shutil.which("podman"), reason="needs podman")
def test_the_image_file_has_the_names_that_docker_and_podman_look_for(tmp_path, monkeypatch):
    storage = tmp_path / "storage.conf"
    storage.write_text(
        f'[storage]\ndriver = "vfs"\ngraphroot = "{tmp_path}/images"\nrunroot = "run"\n'
    )
    monkeypatch.setenv("CONTAINERS_STORAGE_CONF", str(storage))
    monkeypatch.setattr(release, "ROOT", tmp_path)
    monkeypatch.setattr(release, "DIST", tmp_path)
    deploy = tmp_path / "deploy"
    deploy.mkdir()
    (deploy / "healthy.py").touch()
    (deploy / "Containerfile").write_text("FROM scratch\nCOPY healthy.py /\n")
    wheel = tmp_path / "ringkv-1.0-py3-none-any.whl"
    wheel.touch()

    with tarfile.open(release.build_image(wheel, "podman", base="")) as archive:
        (image,) = json.load(archive.extractfile("manifest.json"))
    assert {"docker.io/library/ringkv:latest", "localhost/ringkv:latest"} <= set(image["RepoTags"])

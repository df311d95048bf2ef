"""Lets MLflow keep the artifacts of its runs in the store, at locations such as ``kv://mlflow``.

MLflow finds this plugin by its entry point. Artifacts are files of `kvstore.filesystem`, and
``KVSTORE_URL`` names the cluster. Names may have brackets, so no call here takes patterns.
"""

import os
from pathlib import Path, PurePosixPath
from typing import Any

from mlflow.entities import FileInfo
from mlflow.store.artifact.artifact_repo import ArtifactRepository, verify_artifact_path

from kvstore.filesystem import KVFileSystem


class KVArtifactRepository(ArtifactRepository):  # type: ignore[misc] # its types are not read
    """Stores MLflow artifacts as files under one key prefix in the cluster.

    MLflow's `ArtifactRepository` describes the methods.
    """

    def __init__(self, artifact_uri: str, *arguments: Any, **options: Any) -> None:
        super().__init__(artifact_uri, *arguments, **options)
        self._files = KVFileSystem()
        self._root = PurePosixPath(self._files._strip_protocol(artifact_uri))

    def log_artifact(self, local_file: str, artifact_path: str | None = None) -> None:
        self._files.put_file(local_file, self._key(artifact_path, Path(local_file).name))

    def log_artifacts(self, local_dir: str, artifact_path: str | None = None) -> None:
        for parent, _, names in os.walk(local_dir):
            for file in (Path(parent, name) for name in names):
                name = file.relative_to(local_dir).as_posix()
                self._files.put_file(str(file), self._key(artifact_path, name))

    def list_artifacts(self, path: str | None = None) -> list[FileInfo]:
        key = self._key(path)
        try:
            found = self._files.ls(key)
        except FileNotFoundError:
            return []
        return [self._artifact_info(each) for each in found if each["name"] != key]

    def delete_artifacts(self, artifact_path: str | None = None) -> None:
        self._files.client.delete_many(self._files.find(self._key(artifact_path)))

    def _download_file(self, remote_file_path: str, local_path: str) -> None:
        self._files.get_file(self._key(remote_file_path), local_path)

    def _key(self, folder: str | None, name: str = "") -> str:
        folder = (folder or "").rstrip("/")
        verify_artifact_path(folder)
        return "/".join((self._root / folder / name).parts)

    def _artifact_info(self, file: dict[str, Any]) -> FileInfo:
        path = str(PurePosixPath(file["name"]).relative_to(self._root))
        is_folder = file["type"] == "directory"
        return FileInfo(path, is_folder, None if is_folder else file["size"])

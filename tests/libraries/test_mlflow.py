"""MLflow keeps the artifacts of its runs in the store."""

import os
from pathlib import Path

import pytest

pytestmark = [pytest.mark.libraries, pytest.mark.filterwarnings("default")]

WEIGHTS = os.urandom(2_500_000)


@pytest.fixture
def mlflow(db, tmp_path, monkeypatch):
    """MLflow with its records in a local folder, and an experiment with artifacts in the store."""
    monkeypatch.setenv("MLFLOW_DISABLE_TELEMETRY", "true")
    monkeypatch.setenv("MLFLOW_ALLOW_FILE_STORE", "true")
    monkeypatch.setenv("MLFLOW_TRACKING_URI", (tmp_path / "records").as_uri())
    return pytest.importorskip("mlflow")


@pytest.fixture
def run(mlflow, tmp_path):
    """The id of a run that has logged a file and a folder."""
    (tmp_path / "out/deep").mkdir(parents=True)
    (tmp_path / "out/deep/weights[1].bin").write_bytes(WEIGHTS)
    (tmp_path / "out/empty").touch()
    experiment = mlflow.create_experiment("digits", artifact_location="kv://mlflow/digits")
    with mlflow.start_run(experiment_id=experiment) as run:
        mlflow.log_text("first", "notes.txt")
        mlflow.log_artifacts(tmp_path / "out", "model")
    return run.info.run_id


def listed(mlflow, run, path=None):
    found = mlflow.MlflowClient().list_artifacts(run, path)
    return [(each.path, each.is_dir, each.file_size) for each in found]


def test_artifacts_are_listed_and_come_back(mlflow, run, db, tmp_path):
    assert db.get(f"mlflow/digits/{run}/artifacts/notes.txt") == b"first"
    assert listed(mlflow, run) == [("model", True, None), ("notes.txt", False, 5)]
    assert listed(mlflow, run, "model") == [("model/deep", True, None), ("model/empty", False, 0)]
    assert listed(mlflow, run, "notes.txt") == listed(mlflow, run, "missing") == []
    assert mlflow.artifacts.load_text(f"runs:/{run}/notes.txt") == "first"
    assert mlflow.artifacts.load_text(f"kv://mlflow/digits/{run}/artifacts/notes.txt") == "first"
    copy = Path(mlflow.artifacts.download_artifacts(run_id=run, dst_path=tmp_path / "copy"))
    assert (copy / "model/deep/weights[1].bin").read_bytes() == WEIGHTS
    assert (copy / "model/empty").read_bytes() == b""
    with pytest.raises(mlflow.MlflowException, match="missing"):
        mlflow.artifacts.download_artifacts(run_id=run, artifact_path="missing", dst_path=copy)


def test_artifacts_are_deleted_and_stay_within_their_run(mlflow, run, db):
    from mlflow.store.artifact.artifact_repository_registry import get_artifact_repository

    artifacts = get_artifact_repository(mlflow.get_run(run).info.artifact_uri)
    for outside in ("..", "/other"):
        with pytest.raises(mlflow.MlflowException, match="Invalid artifact path"):
            artifacts.delete_artifacts(outside)
    artifacts.delete_artifacts("model/deep/weights[1].bin")
    assert listed(mlflow, run, "model") == [("model/empty", False, 0)]
    artifacts.delete_artifacts()
    assert list(db.scan()) == []

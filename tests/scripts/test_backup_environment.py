"""The variables of the nightly backup, when a later run of the bootstrap script changes them."""

import pytest

from scripts.bootstrap.install_node import backup_environment

BEFORE = {
    "KVSTORE_TOKEN": "token",
    "FOLDER": "s3://old/ringkv",
    "AWS_SECRET_ACCESS_KEY": "old",
    "AWS_ENDPOINT_URL": "https://old.example",
}


@pytest.mark.parametrize(
    "changes", [{"FOLDER": "/backups"}, {"FOLDER": "s3://old2", "AWS_SECRET_ACCESS_KEY": "new"}]
)
def test_another_place_inherits_neither_secret_nor_endpoint(changes):
    assert backup_environment(BEFORE, changes) == {"KVSTORE_TOKEN": "token", **changes}


@pytest.mark.parametrize("changes", [{}, {"FOLDER": "s3://old", "AWS_SECRET_ACCESS_KEY": "new"}])
def test_the_same_bucket_keeps_its_variables(changes):
    assert backup_environment(BEFORE, changes) == BEFORE | changes

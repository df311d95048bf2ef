"""Outages, refusals and the peculiarities of other S3 servers, imitated by a proxy."""

import json
import os
import re
import signal
import socket
import sys
import threading
from contextlib import closing, suppress
from datetime import UTC, datetime, timedelta
from http.client import HTTPConnection

import psutil
import pytest

import kvstore
from tests.support.local_clusters import free_ports
from tests.support.s3_proxy import Response, s3_error
from tests.support.s3_server import (
    KEY_ID,
    SECRET,
    S3Server,
)
from tests.support.waiting import WAIT_S, wait_for

pytestmark = [
    pytest.mark.long,
    pytest.mark.usefixtures("server"),
    pytest.mark.xdist_group("buckets"),
    pytest.mark.parametrize("server", [S3Server], indirect=True),
]

PLAIN_404 = Response(404, b"404 page not found\n")
DENIED = s3_error(403, "AccessDenied")
CREDENTIALS_TIMEOUT_S = "kvstore.backup.folders.s3_credentials.TIMEOUT_S"
TRANSPORT = "kvstore.backup.folders.s3_transport"
ROLE = "role_arn = arn:aws:iam::000000000000:role/r"
ASSUMED_ROLE = f"""<AssumeRoleResponse><AssumeRoleResult><Credentials>
<AccessKeyId>{KEY_ID}</AccessKeyId><SecretAccessKey>{SECRET}</SecretAccessKey><SessionToken/>
<Expiration>2100-01-01T00:00:00Z</Expiration>
</Credentials></AssumeRoleResult></AssumeRoleResponse>"""


def lacks_optional_features(proxy, request):
    return "?uploads" in request.path and s3_error(501, "NotImplemented")


def hides_absent_objects(proxy, request):
    response = proxy.forward(request)
    return DENIED if response.status == 404 else response


@pytest.mark.parametrize("behaviour", [lacks_optional_features, hides_absent_objects])
def test_backups_work_on_a_server_that(proxy, run, bucket, behaviour):
    proxy.intercept = lambda request: behaviour(proxy, request)
    for _ in range(2):
        run("backup --keep 1")
    names = list(bucket.names(""))
    assert sum(name.endswith(".backup") for name in names) == 1


def test_backup_and_restore_wait_for_the_end_of_an_outage(proxy, run, node_db, monkeypatch):
    monkeypatch.setenv("AWS_MAX_ATTEMPTS", "1")
    proxy.intercept = lambda request: "/pieces/" in request.path and next(failures, None)
    for command in ("backup", "restore --keep-existing"):
        failures = iter([s3_error(503, "Unavailable"), Response(502, b"<html></html>"), PLAIN_404])
        assert run(command).count("retrying for up to 60 s") == 1
        assert node_db.get("key:1") == 1
        node_db.delete("key:1")


@pytest.fixture
def press_ctrl_c():
    """A function that interrupts the test's thread at its first call."""

    def press():
        if once.acquire(blocking=False):
            signal.pthread_kill(threading.main_thread().ident, signal.SIGINT)

    once = threading.Lock()
    handler = signal.signal(signal.SIGINT, signal.default_int_handler)
    yield press
    signal.signal(signal.SIGINT, handler)


@pytest.mark.longest
@pytest.mark.parametrize("command", ["backup", "backup --check", "restore --keep-existing"])
def test_ctrl_c_ends_the_retries(proxy, run, monkeypatch, press_ctrl_c, command):
    def fail_and_interrupt(sent):
        if "/indexes/" in sent.path:
            press_ctrl_c()
            return s3_error(503, "Unavailable")

    run("backup")
    monkeypatch.setattr("kvstore.backup.folders.s3.RETRY_S", 1_000)  # beyond the test's time limit
    monkeypatch.setenv("AWS_MAX_ATTEMPTS", "1000")
    proxy.intercept = fail_and_interrupt
    run(command, status=130)


@pytest.mark.longest
@pytest.mark.parametrize(
    ("command", "first_unanswered"),
    [
        ("backup", "PUT .*/lock-"),
        ("backup", "PUT .*/pieces/"),
        ("backup --keep 1", "DELETE .*X-Amz-Expires"),
        ("backup --check", "GET .*/pieces/"),
        ("restore --keep-existing", "GET .*/pieces/"),
    ],
)
def test_ctrl_c_ends_the_wait_for_a_silent_server(
    proxy, run, node_db, monkeypatch, press_ctrl_c, command, first_unanswered
):
    def fall_silent(sent):
        if unanswered or re.match(first_unanswered, f"{sent.method} {sent.path}"):
            unanswered.append(sent)
            press_ctrl_c()
            ended.wait()
            return DENIED

    unanswered = []
    ended = threading.Event()
    run("backup")
    node_db.put("key:1", "changed")
    monkeypatch.setattr(f"{TRANSPORT}.TIMEOUT_S", 1_000)  # beyond the test's time limit
    proxy.intercept = fall_silent
    try:
        run(command, status=130)
    finally:
        ended.set()


def test_a_cancelled_backup_aborts_its_upload_and_releases_the_lock(new_folder, bucket):
    folder = new_folder()
    with suppress(KeyboardInterrupt), folder.locked():
        folder.cancel_transfers()
        with pytest.raises(kvstore.Unavailable):
            folder.write("values/a", [bytes(8 << 20)])
        raise KeyboardInterrupt
    assert "Uploads" not in bucket.call("list_multipart_uploads", Prefix=bucket.prefix)
    with new_folder().locked():
        pass


@pytest.mark.longest
def test_a_multipart_upload_survives_the_loss_of_its_last_response(proxy, run, node_db):
    def lose_response(request):
        if request.method == "POST" and "uploadId" in request.path:
            if completed:
                return s3_error(404, "NoSuchUpload")  # as MinIO does
            completed.append(proxy.forward(request))
            return Response(502, b"<html></html>")

    completed = []
    node_db.put("large", bytes(9 << 20))
    proxy.intercept = lose_response
    run("backup")
    run("backup --check")
    node_db.put("never completed", bytes(9 << 20))
    assert "NoSuchUpload" in run("backup", status=2)


@pytest.mark.parametrize("code", ["IncompleteBody", "BadDigest"])
def test_an_upload_that_was_harmed_on_its_way_is_repeated(proxy, bucket, monkeypatch, code):
    monkeypatch.setenv("AWS_MAX_ATTEMPTS", "1")
    failures = iter([s3_error(400, code)])
    proxy.intercept = lambda _: next(failures, None)
    bucket.call("put_object", "delta", Body=b"content")
    assert bucket.read("delta") == b"content"


@pytest.mark.parametrize("size", [7, 100_000])
def test_an_upload_that_botocore_repeats_has_its_whole_body(proxy, bucket, size):
    failures = iter([s3_error(503, "SlowDown")])
    proxy.intercept = lambda _: next(failures, None)
    content = os.urandom(size)
    bucket.call_once("put_object", "delta", Body=content)
    assert [request.body for request in proxy.requests] == [content] * 2


def test_a_profile_can_have_all_settings(server, bucket, tmp_path, monkeypatch):
    settings = f"""[profile other]
        endpoint_url = {server.https_endpoint}
        ca_bundle = {server.ca_bundle}
        region = eu-west-1
        aws_access_key_id = {KEY_ID}
        aws_secret_access_key = {SECRET}
    """
    (tmp_path / "config").write_text(settings)
    for name in ("AWS_ENDPOINT_URL", "AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"):
        monkeypatch.delenv(name)
    monkeypatch.setenv("AWS_CONFIG_FILE", str(tmp_path / "config"))
    monkeypatch.setenv("AWS_PROFILE", "other")
    bucket.register("before-send.s3", lambda request, **_: check(request))

    def check(request):
        assert request.url.startswith(server.https_endpoint)
        assert b"/eu-west-1/" in request.headers["Authorization"]

    content = bytes(range(256)) * 10_000
    bucket.call("put_object", "a", Body=content)
    assert bucket.read("a") == content


def test_a_role_is_assumed_with_the_key_of_a_process(proxy, key_file, bucket, tmp_path):
    def issue(request):
        if b"Action=AssumeRole" in request.body:
            assert "Credential=user/" in request.headers["Authorization"]
            return Response(200, ASSUMED_ROLE.encode())

    key_file.write_text(key_file.read_text().replace(KEY_ID, "user"))
    source = "source_profile = user\nregion = us-east-1"
    config = tmp_path / "config"
    config.write_text(config.read_text().replace("]", f"]\n{ROLE}\n{source}\n[profile user]", 1))
    proxy.intercept = issue
    bucket.call("put_object", "a")
    assert f"Credential={KEY_ID}/" in proxy.requests[-1].headers["Authorization"]


@pytest.fixture
def key_file(tmp_path, monkeypatch):
    """A file with the key that the profile's `credential_process` prints."""
    file = tmp_path / "key"
    file.write_text(json.dumps({"Version": 1, "AccessKeyId": KEY_ID, "SecretAccessKey": SECRET}))
    program = f"{sys.executable} -S -c \"print(open('{file}').read())\""
    (tmp_path / "config").write_text(f"[default]\ncredential_process = {program}\n")
    monkeypatch.setenv("AWS_CONFIG_FILE", str(tmp_path / "config"))
    monkeypatch.delenv("AWS_ACCESS_KEY_ID")
    monkeypatch.delenv("AWS_SECRET_ACCESS_KEY")
    return file


@pytest.mark.parametrize("refusal", [s3_error(400, "ExpiredToken"), DENIED])
def test_credentials_are_read_again_during_deletes(proxy, new_folder, refusal):
    def refuse_first_delete(request):
        if request.method == "DELETE" and "/pieces/" in request.path:
            deletes.append(request)
        # The old key stays refused, also in the retries of botocore.
        if deletes and folder._bucket.credential_reloads == 0:
            refused.append(request)
            return refusal

    deletes = []
    refused = []
    proxy.intercept = refuse_first_delete
    folder = new_folder()
    with folder.locked():
        folder.remove("pieces/a")
    assert folder._bucket.credential_reloads == 1
    assert [delete for delete in deletes if delete not in refused] == deletes[-1:]
    assert "X-Amz-Expires" in deletes[-1].path


def test_a_failing_credential_process_is_waited_for_once_it_has_worked(proxy, key_file, bucket):
    from kvstore.backup.folders.s3 import Bucket

    key = key_file.read_text()
    key_file.unlink()
    with pytest.raises(kvstore.SetupError, match="CredentialRetrievalError"):
        bucket.call("put_object", "a")
    key_file.write_text(key)
    with closing(Bucket("backups", bucket.prefix, lambda _: key_file.write_text(key))) as repaired:
        repaired.call("put_object", "a")
        key_file.unlink()
        failures = iter([s3_error(400, "ExpiredToken")])
        proxy.intercept = lambda _: next(failures, None)
        repaired.call("put_object", "b")
        assert [*repaired.names("")] == ["a", "b"]


def test_a_hanging_credential_process_is_run_again(key_file, bucket, monkeypatch):
    from kvstore.backup.folders.s3 import Bucket

    def repair(message):
        warnings.append(message)
        key_file.unlink()
        key_file.write_text(key)

    # A key that is about to expire is fetched again for each request.
    expiry = (datetime.now(UTC) + timedelta(minutes=5)).isoformat()
    key = json.dumps(json.loads(key_file.read_text()) | {"Expiration": expiry})
    key_file.write_text(key)
    warnings = []
    with closing(Bucket("backups", bucket.prefix, repair)) as watched:
        watched.call("put_object", "a")
        key_file.unlink()
        os.mkfifo(key_file)
        with open(key_file, "r+b", buffering=0):  # the process reads until this is closed
            monkeypatch.setattr(CREDENTIALS_TIMEOUT_S, 3)
            watched.call("put_object", "b")
        assert "have not arrived within 3 s" in warnings[0]
        assert [*watched.names("")] == ["a", "b"]


@pytest.mark.parametrize("has_role", [False, True])
def test_a_credential_process_and_its_child_end_with_the_deadline(
    key_file, tmp_path, monkeypatch, has_role
):
    from botocore.exceptions import CredentialRetrievalError
    from botocore.session import Session

    from kvstore.backup.folders.s3_credentials import limit_credential_process

    def is_running(pid):
        with suppress(psutil.NoSuchProcess):
            return psutil.Process(int(pid)).status() != psutil.STATUS_ZOMBIE

    def keeps_waiting():
        wait_for(pids.read_text, "the process has started")
        return False

    pids = tmp_path / "pids"
    pids.touch()
    role = f"{ROLE}\nsource_profile = user\n[profile user]\n"
    script = f"sleep {2 * WAIT_S} & echo $$ $! >> {pids}; wait"
    (tmp_path / "config").write_text(
        f"[default]\n{role if has_role else ''}credential_process = sh -c '{script}'\n"
    )
    monkeypatch.setattr(CREDENTIALS_TIMEOUT_S, 0.1)
    session = Session()
    limit_credential_process(session, keeps_waiting)
    with pytest.raises(CredentialRetrievalError):
        session.get_credentials()
    wait_for(lambda: not any(map(is_running, pids.read_text().split())), "both have ended")


def test_the_first_login_may_take_longer_than_the_deadline(key_file, bucket, monkeypatch):
    from kvstore.backup.folders.s3 import Bucket

    def log_in(message):
        warnings.append(message)
        key_file.write_text(key)

    warnings = []
    key = key_file.read_text()
    key_file.unlink()
    os.mkfifo(key_file)
    monkeypatch.setattr(CREDENTIALS_TIMEOUT_S, 0.1)
    with closing(Bucket("backups", bucket.prefix, log_in)) as waiting:
        waiting.call("put_object", "a")
    (warning,) = warnings
    assert warning.endswith("still waiting")


@pytest.mark.parametrize("denied", ["?uploads", "uploadId="])
def test_a_denied_optional_request_starts_no_new_login(proxy, bucket, new_folder, denied):
    bucket.call("create_multipart_upload", "pieces/" + 64 * "a")
    proxy.requests.clear()
    proxy.intercept = lambda request: denied in str(request) and DENIED
    folder = new_folder()
    with folder.locked():
        assert any(map(proxy.intercept, proxy.requests))
    assert folder._bucket.credential_reloads == 0


def test_credentials_that_stay_refused_end_the_retries(proxy, bucket, monkeypatch):
    refusal = s3_error(403, "InvalidAccessKeyId")
    proxy.intercept = lambda _: refusal
    with pytest.raises(kvstore.AuthError):
        bucket.call("put_object", "a")
    assert len(proxy.requests) == 1
    proxy.intercept = lambda request: request.path.endswith("/b") and refusal
    bucket.call("put_object", "a")
    monkeypatch.setattr("kvstore.backup.folders.s3.RETRY_S", 0.1)
    with pytest.raises(kvstore.AuthError):
        bucket.call("put_object", "b")


def test_a_wrong_address_is_not_waited_for(proxy, run, monkeypatch):
    proxy.intercept = lambda _: PLAIN_404
    assert "check AWS_ENDPOINT_URL" in run("backup", status=2)
    assert len(proxy.requests) == 1
    monkeypatch.setenv("AWS_ENDPOINT_URL", f"http://127.0.0.1:{free_ports(1)}")
    (line,) = run("backup", status=3).splitlines()
    assert "cannot be reached" in line


def test_files_that_cannot_be_fetched_are_not_called_damaged(proxy, run, node_db, monkeypatch):
    node_db.put("large", bytes(2 << 20))
    run("backup")
    monkeypatch.setattr("kvstore.backup.folders.s3.RETRY_S", 0)

    def check(subfolder, response, status):
        proxy.intercept = lambda request: subfolder in request.path and response
        return run("backup --check", status)

    for subfolder in ("/pieces/", "/values/"):
        assert "plain 404" in check(subfolder, PLAIN_404, status=3)
        assert "is archived" in check(subfolder, s3_error(403, "InvalidObjectState"), status=2)


def test_a_wrong_clock_is_named(run, monkeypatch):
    yesterday = datetime.now(UTC) - timedelta(days=1)
    monkeypatch.setattr("botocore.auth.get_current_datetime", lambda: yesterday)
    assert "the clocks of this machine and the server differ" in run("backup", status=2)


def test_an_upload_that_ends_after_its_headers_changes_nothing(server, proxy, bucket):
    bucket.call("put_object", "delta", Body=b"content")
    upload = proxy.requests[-1]
    with closing(HTTPConnection("127.0.0.1", server.port)) as connection:
        connection.request(*upload._replace(body=None))
        connection.sock.shutdown(socket.SHUT_WR)
        connection.getresponse().read()
    assert bucket.read("delta") == b"content"


@pytest.mark.longest
def test_backups_work_on_a_server_without_the_newer_checksum_headers(proxy, run):
    refusal = s3_error(403, "SignatureDoesNotMatch")
    proxy.intercept = lambda request: "x-amz-sdk-checksum-algorithm" in request.headers and refusal
    for _ in range(2):
        run("backup --keep 1")


def test_deletes_work_where_presigned_requests_have_a_wrong_signature(
    proxy, new_folder, bucket, monkeypatch
):
    monkeypatch.setattr("kvstore.backup.folders.s3.RETRY_S", 0)
    refusal = s3_error(403, "SignatureDoesNotMatch")
    proxy.intercept = lambda request: "X-Amz-Expires" in request.path and refusal
    bucket.call("put_object", "pieces/a")
    folder = new_folder()
    with folder.locked():
        folder.remove("pieces/a")
    assert not [*bucket.names("pieces/")]


@pytest.mark.longest
def test_policies_that_forbid_deletes_or_presigned_requests(proxy, run, bucket):
    proxy.intercept = lambda request: request.method == "DELETE" and DENIED
    run("backup")
    assert "leave out --keep" in run("backup --keep 1", status=2)
    proxy.intercept = lambda request: "X-Amz-Expires" in request.path and DENIED
    assert "refuses presigned deletes" in run("backup --keep 1")
    assert sum(name.endswith(".backup") for name in bucket.names("")) == 1


@pytest.mark.parametrize("body", [b"", b"<ListBucketResult/>"])
def test_an_empty_answer_to_a_listing_is_an_error(proxy, run, bucket, body):
    def answer_nothing(request):
        return "list-type=2" in request.path and Response(200, body)

    run("backup")
    proxy.intercept = answer_nothing
    for command in ("backup", "backup --list"):
        assert "check AWS_ENDPOINT_URL" in run(command, status=2)
    with pytest.raises(kvstore.KVError, match="incomplete"):
        bucket.names_after("")


def test_a_backup_outlasts_one_empty_answer_to_a_listing(proxy, run):
    answers = iter([Response(200, b"")])
    proxy.intercept = lambda request: "pieces%2F" in request.path and next(answers, None)
    assert "retrying" in run("backup")

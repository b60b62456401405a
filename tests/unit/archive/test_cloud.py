"""Errors of cloud buckets: each cause gets its own exception and advice, and no credential leaks into it.

The `s3` fixture is a local S3 endpoint with injectable faults, and `remote` is a bucket server.
"""

from __future__ import annotations

import base64
import logging
import os
import pickle
import shutil
import socket
import ssl
import subprocess
import sys
import threading
import tomllib
import traceback
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest

from raft_actors.archive import cloud, real_bucket
from raft_actors.archive.bucket import Bucket, complete
from raft_actors.archive.location import parse_location
from raft_actors.archive.real_bucket import open_bucket
from raft_actors.errors import (
    BucketError,
    BucketForbidden,
    BucketFull,
    BucketUnreachable,
    BucketUnsupported,
    UnsupportedEnvironment,
)
from tests.support.bucket_servers import SERVER, Remote
from tests.support.repository.sources import ROOT
from tests.support.s3 import CREDENTIALS, S3, read_only_credentials

CALLS: tuple[Callable[[Bucket], Any], ...] = (
    lambda bucket: bucket.create("a", b""),
    lambda bucket: bucket.put("a", b""),
    lambda bucket: bucket.get("a"),
    lambda bucket: bucket.get_many(["a", "b"]),
    lambda bucket: bucket.list(),
    lambda bucket: bucket.delete(["a"]),
)
TOKEN = "SessionTokenOfTheTests"
NOWHERE = "http://127.0.0.1:1"


@pytest.fixture
def no_retries(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(cloud, "RETRIES", 0)


def exposed_text(failure: BaseException) -> str:
    """Returns all text that the exception could expose through a log, a pickle or a traceback."""
    assert (failure.__cause__, failure.__context__) == (None, None)
    frames = traceback.TracebackException.from_exception(failure, capture_locals=True).stack[1:]
    return f"{failure!r} {pickle.dumps(failure)!r} {[frame.locals for frame in frames]}"


@pytest.mark.long
@pytest.mark.usefixtures("no_retries")
@pytest.mark.parametrize(
    ("fault", "error", "words"),
    [
        ("forbidden", BucketForbidden, "403 AccessDenied"),
        ("expired", BucketForbidden, "400 ExpiredToken"),
        ("gone", BucketError, "404 NoSuchBucket"),
        ("web server", BucketError, "correct the URI or the endpoint"),
        ("other region", BucketError, "another region"),
        ("full", BucketFull, "507"),
        ("no conditions", BucketUnsupported, "501"),
        ("busy", BucketUnreachable, "503 SlowDown"),
        ("conflict", BucketUnreachable, "409"),
        ("unreachable", BucketUnreachable, "no usable answer"),
    ],
)
def test_each_call_names_the_error_and_no_credential(
    s3: S3,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
    capfd: pytest.CaptureFixture[str],
    fault: str,
    error: type[BucketError],
    words: str,
) -> None:
    monkeypatch.setenv("AWS_SESSION_TOKEN", TOKEN)
    caplog.set_level(logging.DEBUG)
    bucket = open_bucket(s3.uri, s3.options)
    for call in CALLS:
        with s3.fault(fault), pytest.raises(error, match=words) as caught:
            complete(call(bucket))
        assert s3.uri in str(caught.value)
        shown = f"{exposed_text(caught.value)} {caplog.text} {capfd.readouterr()}"
        assert [secret for secret in (TOKEN, *CREDENTIALS.values()) if secret in shown] == []


@pytest.mark.long
@pytest.mark.usefixtures("no_retries")
@pytest.mark.parametrize(
    ("answer", "error", "advice"),
    [
        ((403, "InvalidObjectState"), BucketError, "archive storage class"),
        ((409, "BlobArchived"), BucketError, "archive storage class"),
        ((403, "QuotaExceeded"), BucketFull, "raise the quota"),
        ((400, "KMS.DisabledException"), BucketForbidden, "encryption key"),
        ((403, "AccessDenied", "not authorized to perform: kms:Decrypt"), BucketForbidden, "encryption key"),
        ((403, "AccessDenied", "object protected by object lock"), BucketForbidden, "object lock"),
        ((409, "BlobImmutableDueToPolicy"), BucketForbidden, "object lock"),
        ((400, "ExpiredToken"), BucketForbidden, "expired"),
        ((403, "InvalidAccessKeyId"), BucketForbidden, "does not know this key id"),
        ((403, "SignatureDoesNotMatch"), BucketForbidden, "secret does not match"),
        ((403, "RequestTimeTooSkewed"), BucketForbidden, "clock"),
        ((403, "AuthenticationFailed"), BucketForbidden, "SAS token"),
        ((403, "AllAccessDisabled"), BucketForbidden, "disabled the account"),
        ((403, "AccessDenied"), BucketForbidden, "credentials that may read there"),
        ((400, "InvalidBucketName"), BucketError, "correct the bucket's name"),
        ((413, ""), BucketError, "size of a request"),
        ((503, "SlowDown"), BucketUnreachable, "rate of requests"),
        ((429, ""), BucketUnreachable, "rate of requests"),
        ((500, "InternalError"), BucketUnreachable, "check the endpoint"),
    ],
    ids=str,
)
def test_each_common_cause_has_its_own_advice(s3: S3, answer: Any, error: type[BucketError], advice: str) -> None:
    s3.rejections["this"] = answer
    with s3.fault("this"), pytest.raises(BucketError, match=f"{answer[0]} ?{answer[1]}.*{advice}") as caught:
        complete(open_bucket(s3.uri, s3.options).get("a"))
    assert type(caught.value) is error
    assert CREDENTIALS["AWS_ACCESS_KEY_ID"] not in exposed_text(caught.value)


def test_a_deletion_that_is_rejected_for_one_object_is_not_blamed_on_the_network(s3: S3) -> None:
    """S3 answers 200 to a deletion of several objects, and names those that stay."""
    rejected = b"<Error><Key>a</Key><Code>AccessDenied</Code><Message>Access Denied</Message></Error>"
    s3.rejections["this"] = b"<DeleteResult>%s</DeleteResult>" % rejected
    with s3.fault("this"), pytest.raises(BucketForbidden, match=r"AccessDenied.*may delete there"):
        complete(open_bucket("s3://b", s3.options).delete(["a"]))


@pytest.mark.usefixtures("no_retries")
@pytest.mark.skipif(shutil.which("openssl") is None, reason="openssl makes the certificate, and there is none")
@pytest.mark.parametrize(("has_tls", "advice"), [(True, "SSL_CERT_FILE"), (False, "does not speak TLS")])
def test_a_failed_handshake_names_its_cause(tmp_path: Path, has_tls: bool, advice: str) -> None:
    make = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=test -keyout key -out cert"
    subprocess.run(make.split(), cwd=tmp_path, capture_output=True, check=True)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(tmp_path / "cert", tmp_path / "key")

    def serve() -> None:
        with suppress(OSError), server.accept()[0] as connection:
            if has_tls:
                context.wrap_socket(connection, server_side=True).close()
            else:
                connection.sendall(b"HTTP/1.1 400 Bad Request\r\n\r\n")
                while connection.recv(4096):
                    pass

    with socket.create_server(("127.0.0.1", 0)) as server:
        threading.Thread(target=serve, daemon=True).start()
        with pytest.raises(BucketUnreachable, match=advice):
            complete(open_bucket("s3://b", {"endpoint": f"https://127.0.0.1:{server.getsockname()[1]}"}).get("a"))


@pytest.mark.skipif(SERVER == "moto", reason="moto accepts any key; see make test-buckets")
def test_a_real_server_with_a_wrong_secret_gives_the_advice_for_that(
    remote: Remote, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in ("AWS_SECRET_ACCESS_KEY", "AZURE_STORAGE_ACCOUNT_KEY"):
        monkeypatch.setenv(name, "d3Jvbmch")
    with pytest.raises(BucketForbidden, match=r"secret does not match|the account's key"):
        complete(open_bucket(*remote).get("a"))


@pytest.mark.parametrize("by", ["view", "key"])
def test_a_read_only_user_can_read_and_is_told_which_permission_it_lacks(
    s3: S3, s3_endpoint: str, monkeypatch: pytest.MonkeyPatch, by: str
) -> None:
    if by == "key" and SERVER != "minio":
        pytest.skip("only MinIO enforces a read-only key; see make test-buckets")
    complete(open_bucket(s3.uri, s3.options).put("a", b"1"))
    for name, value in (read_only_credentials(s3_endpoint) if by == "key" else {}).items():
        monkeypatch.setenv(name, value)
    with s3.read_only() as view:
        bucket = open_bucket(view.uri, s3.options if by == "key" else view.options)
        for call, right in ((CALLS[0], "write"), (CALLS[1], "write"), (CALLS[-1], "delete")):
            with pytest.raises(BucketForbidden, match=f"may {right} there"):
                complete(call(bucket))
        assert (complete(bucket.get("a")), len(complete(bucket.list()))) == (b"1", 1)


def use_after_rejected_creates(uri: str, options: dict[str, str], count: int) -> None:
    objects = cloud.Cloud(parse_location(uri, options), 60)  # a `Bucket` pauses between two calls, for a new thread
    objects.put("taken", b"")
    for name in map(str, range(count)):
        assert (objects.create("taken", b"other"), objects.create(name, b"new")) == (False, True)
        assert not objects.create("taken", b"other")
        objects.delete([name])
    assert [each.name for each in objects.list("", "")] == ["taken"]


def test_a_connection_that_is_reset_after_a_rejected_create_fails_no_call(s3: S3) -> None:
    with s3.fault("hangs up"):
        use_after_rejected_creates(s3.uri, s3.options, 1)


@pytest.mark.skipif(SERVER == "moto", reason="moto has no such habit; see make test-buckets")
def test_a_real_server_serves_the_call_after_a_rejected_create(remote: Remote) -> None:
    """With MinIO, about every third such call meets a closed connection."""
    use_after_rejected_creates(*remote, 40)


def test_a_bucket_that_the_server_lacks_is_not_an_empty_one(remote: Remote) -> None:
    bucket = open_bucket(remote.uri.replace("://tests/", "://absent/"), remote.options)
    for call in (CALLS[2], CALLS[4], CALLS[5]):
        with pytest.raises(BucketError, match="create the bucket"):
            complete(call(bucket))


def test_a_busy_server_is_asked_again_a_few_times(s3: S3) -> None:
    with s3.fault("busy"), pytest.raises(BucketUnreachable):
        complete(open_bucket(s3.uri, s3.options).get("a"))
    assert len(s3.requests) == 1 + cloud.RETRIES


def test_a_silent_server_is_given_up_and_works_again_later(s3: S3) -> None:
    with s3.fault("slow"), pytest.raises(BucketUnreachable):
        complete(open_bucket(s3.uri, s3.options, timeout_s=0.1).put("a", b""))
    assert complete(open_bucket(s3.uri, s3.options).create("b", b""))


def test_a_large_object_goes_up_in_one_request(s3: S3) -> None:
    complete(open_bucket(s3.uri, s3.options).put("a", bytes(11 << 20)))
    assert [method for method, _, _ in s3.requests] == ["PUT"]


def test_the_endpoint_is_the_option_or_else_the_variable(s3: S3, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("AWS_ENDPOINT_URL", s3.options["endpoint"])
    assert complete(open_bucket(s3.uri).list()) == []
    for variable in ("AWS_ENDPOINT_URL", "AWS_ENDPOINT_URL_S3"):
        monkeypatch.setenv(variable, NOWHERE)
        assert complete(open_bucket(s3.uri, s3.options).list()) == []


@pytest.mark.usefixtures("no_retries")
@pytest.mark.parametrize("scheme", ["s3", "gs", "az"])
def test_a_node_without_credentials_says_so(scheme: str, monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    for name in CREDENTIALS:
        monkeypatch.delenv(name)
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setenv("AZURE_STORAGE_ACCOUNT_NAME", "account")
    for name in ("AWS_METADATA_ENDPOINT", "AZURE_MSI_ENDPOINT"):
        monkeypatch.setenv(name, NOWHERE)
    for name in ("GCE_METADATA_HOST", "GCE_METADATA_IP"):
        monkeypatch.setenv(name, NOWHERE.removeprefix("http://"))
    with pytest.raises(BucketForbidden, match="no credentials"):
        complete(open_bucket(f"{scheme}://b/x", {"endpoint": NOWHERE}).list())


@pytest.mark.usefixtures("no_retries")
@pytest.mark.parametrize(
    ("token_file", "error"),
    [(__file__, BucketUnreachable), ("/absent", BucketForbidden)],
    ids=["no service", "no file"],
)
def test_a_role_that_cannot_be_assumed_is_not_blamed_on_the_bucket(
    token_file: str, error: type[BucketError], monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in CREDENTIALS:
        monkeypatch.delenv(name)
    monkeypatch.setenv("AWS_WEB_IDENTITY_TOKEN_FILE", token_file)
    monkeypatch.setenv("AWS_ROLE_ARN", "role")
    monkeypatch.setenv("AWS_ENDPOINT_URL_STS", "https://127.0.0.1:1")
    with pytest.raises(error, match="credentials for"):
        complete(open_bucket("s3://b/x", {"endpoint": NOWHERE}).list())


@pytest.mark.usefixtures("no_retries")
@pytest.mark.parametrize(
    ("scheme", "variable", "value"),
    [
        ("gs", "GOOGLE_SERVICE_ACCOUNT_KEY", f'"{TOKEN}"'),
        ("gs", "GOOGLE_BEARER_TOKEN", TOKEN),
        ("az", "AZURE_STORAGE_SAS_KEY", f"sv=1&sig={TOKEN}"),
        ("az", "AZURE_STORAGE_ACCOUNT_KEY", f"{TOKEN}!"),
        ("az", "AZURE_STORAGE_ACCOUNT_KEY", base64.b64encode(TOKEN.encode()).decode()),
    ],
)
def test_the_credentials_of_other_clouds_do_not_leak(
    s3: S3, monkeypatch: pytest.MonkeyPatch, scheme: str, variable: str, value: str
) -> None:
    monkeypatch.setenv("AZURE_STORAGE_ACCOUNT_NAME", "account")
    monkeypatch.setenv(variable, value)
    with s3.fault("forbidden"), pytest.raises(BucketForbidden) as caught:
        complete(open_bucket(f"{scheme}://b/x", {"endpoint": s3.options["endpoint"]}).get("a"))
    assert TOKEN not in exposed_text(caught.value)


def test_a_fork_is_rejected_instead_of_hanging(s3: S3, monkeypatch: pytest.MonkeyPatch) -> None:
    bucket = open_bucket(s3.uri, s3.options)
    monkeypatch.setattr(cloud, "_first_process", os.getppid())
    with pytest.raises(UnsupportedEnvironment, match="spawn"):
        complete(bucket.list())


def test_without_obstore_a_folder_works_and_a_bucket_names_the_package(tmp_path: Path) -> None:
    script = (
        f"import sys; sys.modules['obstore'] = None; from {real_bucket.__name__} import open_bucket\n"
        f"open_bucket({str(tmp_path)!r}); assert 'ray' not in sys.modules; open_bucket('s3://b/x')"
    )
    last = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True, check=False).stderr
    [requirement] = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["optional-dependencies"]["s3"]
    assert f"{BucketUnsupported.__name__}: s3://b/x needs obstore: run `pip install '{requirement}'`" in last

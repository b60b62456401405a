"""What goes wrong with a bucket has a name, and no credential comes out with it."""

from __future__ import annotations

import base64
import logging
import os
import pickle
import subprocess
import sys
import traceback
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from raft_actors.copy import cloud, real_bucket
from raft_actors.copy.bucket import Bucket, complete
from raft_actors.copy.real_bucket import open_bucket
from raft_actors.errors import (
    BucketError,
    BucketForbidden,
    BucketFull,
    BucketMissing,
    BucketUnfit,
    BucketUnreachable,
    ForkedProcess,
    ObstoreMissing,
)
from tests.support.s3 import CREDENTIALS, S3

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


def all_of(failure: BaseException) -> str:
    """What a log, a record or another process could get of it, the suppressed context included."""
    assert (failure.__cause__, failure.__context__) == (None, None)
    frames = traceback.TracebackException.from_exception(failure, capture_locals=True).stack[1:]
    return f"{failure!r} {pickle.dumps(failure)!r} {[frame.locals for frame in frames]}"


@pytest.mark.usefixtures("no_retries")
@pytest.mark.parametrize(
    ("fault", "error", "words"),
    [
        ("forbidden", BucketForbidden, "403 AccessDenied"),
        ("expired", BucketForbidden, "400 ExpiredToken"),
        ("gone", BucketMissing, "404 NoSuchBucket"),
        ("web server", BucketMissing, "correct the URI or the endpoint"),
        ("other region", BucketMissing, "another region"),
        ("full", BucketFull, "507"),
        ("no conditions", BucketUnfit, "501"),
        ("busy", BucketUnreachable, "503 SlowDown"),
        ("conflict", BucketUnreachable, "409"),
        ("unreachable", BucketUnreachable, "no usable answer"),
    ],
)
def test_each_call_names_the_trouble_and_no_credential(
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
        shown = f"{all_of(caught.value)} {caplog.text} {capfd.readouterr()}"
        assert [secret for secret in (TOKEN, *CREDENTIALS.values()) if secret in shown] == []


def test_a_bucket_that_the_server_lacks_is_not_an_empty_one(s3: S3) -> None:
    bucket = open_bucket("s3://absent/x", s3.options)
    for call in (bucket.get("a"), bucket.list()):
        with pytest.raises(BucketMissing, match="create the bucket"):
            complete(call)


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
@pytest.mark.parametrize("token_file", [__file__, "/absent"], ids=["no service", "no file"])
def test_a_role_that_cannot_be_assumed_is_not_blamed_on_the_bucket(
    token_file: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in CREDENTIALS:
        monkeypatch.delenv(name)
    monkeypatch.setenv("AWS_WEB_IDENTITY_TOKEN_FILE", token_file)
    monkeypatch.setenv("AWS_ROLE_ARN", "role")
    monkeypatch.setenv("AWS_ENDPOINT_URL_STS", "https://127.0.0.1:1")
    with pytest.raises(BucketForbidden, match="no credentials"):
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
def test_the_credentials_of_other_clouds_do_not_come_out(
    s3: S3, monkeypatch: pytest.MonkeyPatch, scheme: str, variable: str, value: str
) -> None:
    monkeypatch.setenv("AZURE_STORAGE_ACCOUNT_NAME", "account")
    monkeypatch.setenv(variable, value)
    with s3.fault("forbidden"), pytest.raises(BucketForbidden) as caught:
        complete(open_bucket(f"{scheme}://b/x", {"endpoint": s3.options["endpoint"]}).get("a"))
    assert TOKEN not in all_of(caught.value)


def test_a_fork_is_refused_instead_of_hanging(s3: S3, monkeypatch: pytest.MonkeyPatch) -> None:
    bucket = open_bucket(s3.uri, s3.options)
    monkeypatch.setattr(cloud, "_first_process", os.getppid())
    with pytest.raises(ForkedProcess, match="spawn"):
        complete(bucket.list())


def test_without_obstore_a_folder_works_and_a_bucket_names_the_extra(tmp_path: Path) -> None:
    script = (
        f"import sys; sys.modules['obstore'] = None; from {real_bucket.__name__} import open_bucket\n"
        f"open_bucket({str(tmp_path)!r}); assert 'ray' not in sys.modules; open_bucket('s3://b/x')"
    )
    last = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True, check=False).stderr
    assert f"{ObstoreMissing.__name__}: s3://b/x needs obstore: run `pip install 'raft-actors[s3]'`" in last

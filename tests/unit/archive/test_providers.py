"""What real providers and the proxies before them do, as their manuals describe it, on a mock (`CloudMock`)."""

from __future__ import annotations

import socket
import threading
import time
from collections.abc import Iterator
from math import inf
from pathlib import Path

import pytest

from raft_actors.archive import cloud, probes, transfers
from raft_actors.archive.bucket import Bucket, complete
from raft_actors.archive.real_bucket import open_bucket
from raft_actors.errors import BucketError, BucketForbidden, BucketUnreachable
from tests.support.cloud_mock import WEB_PAGE, Answer, CloudMock, Request, cloud_mock, error


@pytest.fixture
def mock(monkeypatch: pytest.MonkeyPatch) -> Iterator[CloudMock]:
    monkeypatch.setattr(cloud, "RETRIES", 0)
    with cloud_mock(monkeypatch) as running:
        yield running


def names(bucket: Bucket) -> list[str]:
    return [each.name for each in complete(bucket.list())]


def test_google_gets_the_deletes_of_a_batch_together(mock: CloudMock) -> None:
    batch = [f"{number:02d}" for number in range(32)]
    mock.objects = dict.fromkeys(batch[1:], b"x")
    together = threading.Barrier(len(batch), timeout=20)

    def wait_for_all(_: Request) -> None:
        together.wait()

    mock.rule = wait_for_all
    complete(open_bucket("gs://b", mock.options).delete(batch))
    assert mock.objects == {}


def test_each_change_of_a_name_waits_for_googles_limit(mock: CloudMock, monkeypatch: pytest.MonkeyPatch) -> None:
    every_s, changed_s = 0.1, dict[str, float]()
    monkeypatch.setattr(cloud, "CHANGE_EVERY_S", every_s, raising=False)

    def limit(request: Request) -> Answer | None:
        if request.method in ("PUT", "DELETE"):
            if time.monotonic() - changed_s.get(request.key, -inf) < every_s:
                return error(429, "SlowDown")
            changed_s[request.key] = time.monotonic()
        return None

    mock.rule = limit
    bucket, other = (open_bucket("gs://b", mock.options) for _ in range(2))
    complete(probes.place_probe(bucket, "id", "a"))
    complete(probes.answer_probe(other, "id", "b"))
    complete(probes.remove_probes(bucket, "id", "a"))
    complete(bucket.put("heartbeat", b"of the start"))
    complete(other.put("heartbeat", b"of the leader"))
    assert mock.objects == {"heartbeat": b"of the leader"}


@pytest.mark.parametrize(("replace", "part_bytes"), [(False, 100), (True, 100), (True, 4)])
def test_a_backup_goes_into_a_bucket_with_object_lock(
    mock: CloudMock, monkeypatch: pytest.MonkeyPatch, replace: bool, part_bytes: int
) -> None:
    monkeypatch.setattr(transfers, "PART_BYTES", part_bytes)

    def require_checksum(request: Request) -> Answer | None:
        has_checksum = any(name.lower().startswith(("content-md5", "x-amz-checksum-")) for name in request.headers)
        return error(400, "InvalidRequest") if request.method == "PUT" and not has_checksum else None

    mock.rule = require_checksum
    with transfers.uploaded("s3://b/monday", mock.options, replace=replace) as file:
        Path(file).write_bytes(b"backup")
    assert mock.objects == {"monday": b"backup"}


def test_the_checksum_can_be_turned_off(mock: CloudMock, monkeypatch: pytest.MonkeyPatch) -> None:
    mock.rule = lambda request: error(400, "InvalidArgument") if "x-amz-checksum-sha256" in request.headers else None
    with pytest.raises(BucketError, match="400 InvalidArgument"):
        complete(open_bucket("s3://b", mock.options).put("a", b"x"))
    monkeypatch.setenv("AWS_REQUEST_CHECKSUM_CALCULATION", "when_required")
    complete(open_bucket("s3://b", mock.options).put("a", b"x"))
    assert mock.objects == {"a": b"x"}


def test_a_full_page_ends_on_a_server_that_ignores_the_offset(mock: CloudMock) -> None:
    mock.objects = {f"{number:04d}": b"x" for number in range(1000)}
    left = [*range(10)]  # so that an endless listing fails
    mock.rule = lambda request: mock.answer(request._replace(query={})) if left.pop() else error(403, "Endless")
    assert names(open_bucket("s3://b", mock.options)) == list(mock.objects)


@pytest.mark.parametrize(("code", "is_outage"), [("InvalidRequest", False), ("RequestTimeout", True)])
def test_a_rejected_request_is_not_blamed_on_the_network(mock: CloudMock, code: str, is_outage: bool) -> None:
    mock.rule = lambda _: error(400, code)
    with pytest.raises(BucketError, match=f"400 {code}") as caught:
        complete(open_bucket("s3://b", mock.options).put("a", b""))
    assert caught.value.retryable == ("network" in str(caught.value)) == is_outage


class TestCredentials:
    @pytest.fixture(autouse=True)
    def without_keys(self, mock: CloudMock, monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
        for name in ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY", "AZURE_STORAGE_ACCOUNT_KEY"):
            monkeypatch.delenv(name)
        monkeypatch.delenv("GOOGLE_SERVICE_ACCOUNT_KEY")
        monkeypatch.setenv("HOME", str(tmp_path))
        (tmp_path / "token").write_text("made-up")
        monkeypatch.setenv("AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE", str(tmp_path / "token"))

    @pytest.mark.parametrize("source", ["s3", "gs", "az", "pod"])
    @pytest.mark.parametrize(
        ("status", "code", "kind"),
        [
            (429, "", BucketUnreachable),
            (503, "", BucketUnreachable),
            (400, "Throttling", BucketUnreachable),
            (404, "", BucketForbidden),
        ],
    )
    def test_a_busy_service_is_an_outage_and_a_refusal_is_final(
        self,
        mock: CloudMock,
        monkeypatch: pytest.MonkeyPatch,
        source: str,
        status: int,
        code: str,
        kind: type[BucketError],
    ) -> None:
        if source == "pod":
            monkeypatch.setenv("AWS_CONTAINER_CREDENTIALS_FULL_URI", f"{mock.endpoint}/v1/credentials")
        mock.rule = lambda _: error(status, code)
        with pytest.raises(kind, match="credentials") as caught:
            names(open_bucket(f"{source.replace('pod', 's3')}://b", mock.options))
        assert caught.value.retryable == (str(status) in str(caught.value).replace(mock.endpoint, ""))

    def test_a_silent_service_that_the_environment_names_is_an_outage(
        self, mock: CloudMock, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        with socket.socket() as closed:
            closed.bind(("127.0.0.1", 0))
            uri = f"http://127.0.0.1:{closed.getsockname()[1]}/v1/credentials"
            monkeypatch.setenv("AWS_CONTAINER_CREDENTIALS_FULL_URI", uri)
            with pytest.raises(BucketUnreachable, match="credentials"):
                names(open_bucket("s3://b", mock.options))


@pytest.mark.parametrize("scheme", ["s3", "gs"])
class TestAWebPage:
    def test_is_neither_an_empty_listing_nor_an_object(self, mock: CloudMock, scheme: str) -> None:
        mock.rule = lambda _: WEB_PAGE
        bucket = open_bucket(f"{scheme}://b", mock.options)
        with pytest.raises(BucketUnreachable, match="check the endpoint"):
            names(bucket)
        with pytest.raises(BucketUnreachable, match="check the endpoint"):
            complete(bucket.get("a"))

    @pytest.mark.parametrize("first_page", [0, 1000])
    def test_in_place_of_one_page_hides_no_object(self, mock: CloudMock, scheme: str, first_page: int) -> None:
        mock.objects = {f"{number:04d}": b"x" for number in range(first_page + 1)}
        pages = [None] * (first_page > 0) + [WEB_PAGE]
        mock.rule = lambda _: pages.pop(0) if pages else None
        assert names(open_bucket(f"{scheme}://b", mock.options)) == list(mock.objects)

    def test_in_place_of_all_listings_fails_the_probe_of_a_single_node(self, mock: CloudMock, scheme: str) -> None:
        mock.rule = lambda request: None if request.key else WEB_PAGE
        bucket = open_bucket(f"{scheme}://b", mock.options)
        complete(probes.place_probe(bucket, "id", "a"))
        with pytest.raises(BucketUnreachable, match="proxy"):
            complete(probes.check_answers(bucket, "id", "a", []))

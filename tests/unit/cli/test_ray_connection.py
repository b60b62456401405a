"""`connect_to_ray` explains in one sentence why the command line cannot connect: no head, TLS, token or version.

Loopback sockets imitate what may listen at the address, and Ray's own client is patched.
"""

from __future__ import annotations

import contextlib
import os
import socket
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from ray.exceptions import AuthenticationError, RaySystemError

from raft_actors.kv.cli import ray_connection
from raft_actors.kv.cli.ray_connection import FRAME_HEADER_BYTES, NoRay, connect_to_ray, token_source
from raft_actors.network import cli_internals

GREETING = bytes((0, 0, 0, 4, 0, 0, 0, 0, 0))
NO_HTTP2 = b"SSH-2.0-OpenSSH_9.2\r\n"


@pytest.fixture(autouse=True)
def clean_environment(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    """Clears Ray's variables and token, turns tokens off, shortens timeouts, and forbids `ray.init`."""
    for name in [name for name in os.environ if name.startswith("RAY_")]:
        monkeypatch.delenv(name)
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setattr(ray_connection, "PROBE_S", 0.2)
    monkeypatch.setenv("RAY_AUTH_MODE", "disabled")
    monkeypatch.setattr(ray_connection.ray, "init", lambda **_: pytest.fail("Ray would try for a minute"))


@pytest.fixture
def listener() -> Iterator[Any]:
    """Yields a function that starts a listener with the given greeting, and returns its address."""
    sockets = []

    def listen(greeting: bytes) -> str:
        server = socket.create_server(("127.0.0.1", 0))
        sockets.append(server)

        def greet() -> None:
            with contextlib.suppress(OSError):  # closed at the end
                while True:
                    connection, _ = server.accept()
                    sockets.append(connection)
                    connection.sendall(greeting)

        threading.Thread(target=greet, daemon=True).start()
        return f"127.0.0.1:{server.getsockname()[1]}"

    yield listen
    for each in sockets:
        with contextlib.suppress(OSError):
            each.shutdown(socket.SHUT_RDWR)  # unlike `close`, this ends a thread's wait in `accept`
        each.close()


def rejection(address: str) -> str:
    with pytest.raises(NoRay) as rejected:
        connect_to_ray(address)
    assert "\n" not in rejected.value.message
    return rejected.value.message


def head(monkeypatch: pytest.MonkeyPatch, answer: Any) -> None:
    """Patches Ray's client so that the head gives this answer or error."""

    def client(*_: Any) -> Any:
        os.write(2, b"pages of Ray's own\n")
        if isinstance(answer, Exception):
            raise answer
        return answer

    monkeypatch.setattr(cli_internals, "node_addresses", client)


class TestWhatListens:
    def test_another_protocol_is_detected_at_once(self, listener: Any) -> None:
        assert "does not speak Ray's protocol" in rejection(listener(NO_HTTP2))

    def test_a_frozen_head_accepts_the_connection_and_is_silent(self, listener: Any) -> None:
        address = listener(b"")
        assert f"Ray's head at '{address}' has not answered" in rejection(address)

    def test_tls_on_one_side_alone_is_named(self, listener: Any, monkeypatch: pytest.MonkeyPatch) -> None:
        assert len(GREETING) == FRAME_HEADER_BYTES
        monkeypatch.setenv("RAY_USE_TLS", "1")
        assert "`unset RAY_USE_TLS`" in rejection(listener(GREETING))

    def test_another_of_rays_processes_is_no_head(self, listener: Any, monkeypatch: pytest.MonkeyPatch) -> None:
        head(monkeypatch, RaySystemError("unimplemented"))
        assert "is not the head of a Ray cluster" in rejection(listener(GREETING))

    def test_a_dead_address_from_the_environment_names_its_variable(self, monkeypatch: pytest.MonkeyPatch) -> None:
        monkeypatch.setenv("RAY_ADDRESS", "127.0.0.1:1")
        assert "'127.0.0.1:1' ($RAY_ADDRESS)" in rejection("auto")
        assert "`unset RAY_ADDRESS`" in rejection("auto")

    def test_a_stale_local_address_means_that_no_cluster_runs(self, monkeypatch: pytest.MonkeyPatch) -> None:
        monkeypatch.setattr(cli_internals, "local_cluster_address", lambda: "127.0.0.1:1")
        assert rejection("auto").startswith("No Ray cluster is running on this machine")


class TestTokens:
    @pytest.mark.parametrize(
        ("mode", "file", "said"),
        [
            ("disabled", True, "`export RAY_AUTH_MODE=token`"),
            ("disabled", False, "Copy ~/.ray/auth_token from its head node, and run `export RAY_AUTH_MODE=token`"),
            ("token", True, "rejected the token in"),
        ],
    )
    def test_a_head_that_requires_a_token_gets_specific_advice(
        self, listener: Any, monkeypatch: pytest.MonkeyPatch, capfd: Any, mode: str, file: bool, said: str
    ) -> None:
        if file:
            Path.home().joinpath(".ray").mkdir()
            Path.home().joinpath(".ray", "auth_token").write_text("sesame")
        monkeypatch.setenv("RAY_AUTH_MODE", mode)
        head(monkeypatch, AuthenticationError("InvalidAuthToken"))
        sentence = rejection(listener(GREETING))
        assert said in sentence
        assert "sesame" not in sentence
        assert os.environ["RAY_AUTH_MODE"] == mode, "a secret goes only where its owner sends it"
        assert capfd.readouterr().err == ""

    def test_a_missing_token_is_reported_without_calling_ray(
        self, listener: Any, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        monkeypatch.setattr(cli_internals, "node_addresses", lambda *_: pytest.fail("asked"))
        monkeypatch.delenv("RAY_AUTH_MODE")
        assert "there is no token" in rejection(listener(GREETING))
        monkeypatch.setenv("RAY_AUTH_MODE", "token")
        assert "there is no token" in rejection(listener(GREETING))

    def test_a_rejected_automatic_token_gets_both_possible_remedies(
        self, listener: Any, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        monkeypatch.delenv("RAY_AUTH_MODE")
        monkeypatch.setattr(cli_internals, "local_cluster_address", lambda: listener(GREETING))
        monkeypatch.setenv("RAY_AUTH_TOKEN", "sesame")
        head(monkeypatch, AuthenticationError("InvalidAuthToken"))
        for address in ("auto", listener(GREETING)):
            sentence = rejection(address)
            assert "rejected the token in $RAY_AUTH_TOKEN. Copy ~/.ray/auth_token" in sentence
            assert "`export RAY_AUTH_MODE=disabled` if the cluster uses no token" in sentence

    @pytest.mark.parametrize("mode", ["", "off"])
    def test_a_mode_that_ray_rejects_is_named(self, listener: Any, monkeypatch: pytest.MonkeyPatch, mode: str) -> None:
        monkeypatch.setenv("RAY_AUTH_MODE", mode)
        assert rejection(listener(GREETING)).startswith(f"$RAY_AUTH_MODE is {mode!r}")
        with pytest.raises(NoRay, match="`unset RAY_AUTH_MODE`"):
            ray_connection.create_token_quietly()

    def test_token_source_finds_the_variable_or_the_file(self, tmp_path: Path) -> None:
        assert token_source({}, tmp_path) is None
        assert token_source({"RAY_AUTH_TOKEN": "sesame"}, tmp_path) == "$RAY_AUTH_TOKEN"
        (tmp_path / "other").write_text("sesame")
        assert token_source({"RAY_AUTH_TOKEN_PATH": str(tmp_path / "other")}, tmp_path) == tmp_path / "other"

    def test_token_source_finds_a_kubernetes_service_account(
        self, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        monkeypatch.setattr(ray_connection, "SERVICE_ACCOUNT_TOKEN", tmp_path / "token")
        assert token_source({"RAY_ENABLE_K8S_TOKEN_AUTH": "true"}, tmp_path) is None
        (tmp_path / "token").write_text("sesame")
        assert token_source({"RAY_ENABLE_K8S_TOKEN_AUTH": "true"}, tmp_path) == tmp_path / "token"
        assert token_source({}, tmp_path) is None


class TestJoining:
    def test_a_machine_without_a_ray_node_gets_a_warning(
        self, listener: Any, monkeypatch: pytest.MonkeyPatch, capfd: Any
    ) -> None:
        monkeypatch.setattr(ray_connection.ray, "init", lambda **_: None)
        for host, told in (("127.0.0.1", False), ("192.0.2.77", True)):
            head(monkeypatch, [host])
            connect_to_ray(listener(GREETING))
            assert ("Ray will look for a local node" in capfd.readouterr().err) is told

    def test_a_version_mismatch_is_reported_on_one_line(self, listener: Any, monkeypatch: pytest.MonkeyPatch) -> None:
        def differs(**_: Any) -> None:
            try:
                raise RuntimeError(
                    "Version mismatch: The cluster was started with:\n    Ray: 2.56.0\n    Python: 3.12.1"
                )
            except RuntimeError as cause:
                raise ConnectionError("Failed to connect to Ray cluster") from cause

        monkeypatch.setattr(ray_connection.ray, "init", differs)
        head(monkeypatch, ["127.0.0.1"])
        assert rejection(listener(GREETING)).endswith("The cluster was started with: Ray: 2.56.0 Python: 3.12.1")

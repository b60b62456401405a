"""Both ends of a client's socket prove the secret, and a process without it costs the server little."""

from __future__ import annotations

import asyncio
import pickle
import shutil
import socket
import ssl
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, closing, suppress
from pathlib import Path
from unittest import mock

import pytest

from raft_actors.common.system import bind, connect
from raft_actors.protocol.frames import IpcKind, encode_frame
from raft_actors.sockets import client_listener, connections, tls
from raft_actors.sockets.client_listener import HANDSHAKE_BYTES_MAX, ClientListener
from raft_actors.sockets.connections import NotSent, connect_to_port
from raft_actors.sockets.handshakes import LocalAddress, Secret, ServerAddress
from raft_actors.sockets.server_link import ServerLink, call_once
from tests.support.client.sockets import Server, open_link
from tests.support.peer.running import LONG_S, wait_for

CALL = encode_frame(IpcKind.SUBMIT, 1, bytes(100))


@pytest.fixture
def server() -> Iterator[Server]:
    with closing(Server()) as server:
        yield server


def stranger_at(server: Server, route: str) -> socket.socket:
    address = server.address
    if route == "port":
        return socket.create_connection((address.port.host, address.port.number), LONG_S)
    stranger = socket.socket(socket.AF_UNIX)
    stranger.settimeout(LONG_S)
    connect(stranger, address.local.name)
    return stranger


def is_closed_silently(stranger: socket.socket) -> bool:
    with suppress(ConnectionResetError):
        return stranger.recv(1) == b""
    return True


class TestAClientWithoutTheSecret:
    def test_a_wrong_key_or_password_opens_no_link(self, server: Server) -> None:
        address, wrong = server.address, Secret.draw()
        for each in (
            address._replace(local=None, port=address.port._replace(key=wrong)),
            address._replace(local=address.local._replace(caller_password=wrong)),
        ):
            ServerLink(each).ended.result(LONG_S)
        assert not server.listener._connections

    @pytest.mark.parametrize("route", ["unix", "port"])
    @pytest.mark.parametrize("data", [CALL, bytes(32) + CALL], ids=["a call", "a guess and a call"])
    def test_nothing_is_decoded_answered_or_logged(self, server: Server, route: str, data: bytes) -> None:
        with mock.patch.object(client_listener, "LOG") as log, stranger_at(server, route) as stranger:
            stranger.sendall(data)
            assert is_closed_silently(stranger)
        assert (server.begun, log.mock_calls) == ([], [])

    @pytest.mark.parametrize("version", [ssl.TLSVersion.TLSv1_2, ssl.TLSVersion.TLSv1_3])
    def test_tls_without_a_key_is_rejected(self, server: Server, version: ssl.TLSVersion) -> None:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname, context.verify_mode, context.maximum_version = False, ssl.CERT_NONE, version
        with stranger_at(server, "port") as stranger, pytest.raises((ssl.SSLError, ConnectionResetError)):
            context.wrap_socket(stranger).close()

    @pytest.mark.parametrize("route", ["unix", "port"])
    def test_a_silent_connection_is_closed_but_an_idle_client_stays(self, server: Server, route: str) -> None:
        with (
            closing(open_link(server.far_address)) as link,
            mock.patch.object(client_listener, "HANDSHAKE_S_MAX", 0.01),
            stranger_at(server, route) as stranger,
        ):
            assert is_closed_silently(stranger)
            assert link.call(IpcKind.SUBMIT, b"ab").result(LONG_S) == b"ba"
            assert [each._handshake_timer.cancelled() for each in server.listener._connections] == [True]

    def test_an_endless_handshake_is_closed(self, server: Server) -> None:
        hello = b"\x01\x01\x00\x00" + bytes(HANDSHAKE_BYTES_MAX)  # the first part of a ClientHello of 64 KiB
        with (
            mock.patch.object(client_listener, "HANDSHAKE_S_MAX", 10 * LONG_S),
            stranger_at(server, "port") as stranger,
        ):
            stranger.sendall(b"\x16\x03\x01" + len(hello).to_bytes(2) + hello)
            assert is_closed_silently(stranger)

    def test_strangers_are_few_and_cannot_keep_a_client_out(self, server: Server) -> None:
        with mock.patch.multiple(client_listener, STRANGERS_MAX=3, HANDSHAKE_S_MAX=10 * LONG_S), ExitStack() as stack:
            strangers = [stack.enter_context(stranger_at(server, "port")) for _ in range(10)]
            assert all(map(is_closed_silently, strangers[:7]))
            assert len(server.listener._strangers) <= 3
            with closing(open_link(server.far_address)) as link:
                assert link.call(IpcKind.SUBMIT, b"ab").result(LONG_S) == b"ba"
        wait_for(lambda: not server.listener._strangers)

    def test_a_changed_byte_ends_the_connection(self, server: Server) -> None:
        connection = connect_to_port(server.address.port, LONG_S)
        connection.shake_hands(LONG_S)
        record = bytearray(connection.channel.encrypt(CALL))
        record[-20] ^= 1
        connection.socket.sendall(record)
        assert is_closed_silently(connection.socket)
        assert server.begun == []


class TestAServerWithoutTheSecret:
    @pytest.mark.skipif(shutil.which("openssl") is None, reason="makes a certificate with the program openssl")
    @pytest.mark.parametrize("is_trusted", [False, True])
    def test_a_certificate_does_not_replace_the_key(self, tmp_path: Path, is_trusted: bool) -> None:
        pem = tmp_path / "stranger.pem"
        command = "openssl req -x509 -newkey ed25519 -nodes -subj /CN=stranger -keyout stranger.pem -out stranger.pem"
        subprocess.run(command.split(), cwd=tmp_path, check=True, capture_output=True)
        strangers_context, context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER), tls.client_context(Secret.draw())
        strangers_context.load_cert_chain(pem)
        if is_trusted:
            context.load_verify_locations(pem)
        client, stranger = tls.Tls(context), tls.Tls(strangers_context)
        answer, _ = stranger.shake_hands(client.shake_hands(b"")[0])
        with pytest.raises(ssl.SSLError, match="without the key" if is_trusted else "CERTIFICATE_VERIFY_FAILED"):
            client.shake_hands(answer)
        assert not client.is_open

    def test_whoever_takes_a_unix_sockets_name_gets_no_call(self) -> None:
        address = LocalAddress.draw()
        with socket.socket(socket.AF_UNIX) as listener:
            bind(listener, address.name)
            listener.listen()
            link = ServerLink(ServerAddress("node", "host", address, None))
            with listener.accept()[0] as stranger:
                stranger.sendall(stranger.recv(1000))  # all that it knows
                link.ended.result(LONG_S)
                assert is_closed_silently(stranger)
            with pytest.raises(NotSent):
                call_once(address, IpcKind.ROWS, b"rows", 0.01)
            with listener.accept()[0] as stranger:
                assert stranger.recv(1000) == address.caller_password

    def test_only_a_client_on_the_servers_node_sees_its_unix_socket(self) -> None:
        address = ServerAddress("node", "host", LocalAddress.draw(), None)
        assert address.seen_from("node", "alias") == address.seen_from("on the same machine", "host") == address
        assert address.seen_from("other", "other").local is None


class TestTheSecrets:
    def test_each_server_has_its_own_and_no_text_shows_them(self, server: Server) -> None:
        with closing(Server()) as other:
            addresses = pickle.loads(pickle.dumps([server.address, other.address]))
        secrets = [secret for each in addresses for secret in (each.port.key, *each.local[1:])]
        assert len(set(secrets)) == 6
        assert {text for secret in secrets for text in (repr(secret), str(secret), f"{secret}")} == {"<secret>"}

    def test_a_call_to_a_port_is_encrypted(self, server: Server) -> None:
        connection = connections.connect_to_port(server.address.port, LONG_S)
        connection.shake_hands(LONG_S)
        assert bytes(16) not in connection.channel.encrypt(CALL)

    def test_a_python_without_pre_shared_keys_opens_no_port(self) -> None:
        listener = ClientListener({}, "node", "127.0.0.1")
        with mock.patch.object(tls, "IS_SUPPORTED", False), mock.patch.object(client_listener, "LOG") as log:
            asyncio.run(listener.listen_at_port())
        assert (listener._address.port, log.warning.call_count) == (None, 1)

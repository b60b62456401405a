"""The connections that one of our actors accepts are probed, so that those of a lost machine are closed."""

from __future__ import annotations

import socket

from raft_actors.network.keepalive import IDLE_S, probe_idle_connections


def is_probed(connection: socket.socket) -> bool:
    is_on = connection.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE)
    return bool(is_on) and connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE) == IDLE_S


def test_accepted_connections_are_probed_and_outgoing_ones_are_left_alone() -> None:
    with (
        socket.create_server(("127.0.0.1", 0)) as listener,
        socket.create_connection(listener.getsockname()) as outgoing,
        listener.accept()[0] as earlier,
    ):
        probe_idle_connections()
        with socket.create_connection(listener.getsockname()), listener.accept()[0] as later:
            assert list(map(is_probed, (earlier, later, outgoing))) == [True, True, False]

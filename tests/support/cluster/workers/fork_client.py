"""Asks forkserver.py for a fork. Every new worker runs this, so it uses only modules that load at once."""

import _socket
import marshal
import os
import sys


def run_in_fork(address: str) -> None:
    """Has a fork run this process's command, and exits when the fork does. Returns if no server listens."""
    server = _socket.socket(_socket.AF_UNIX, _socket.SOCK_SEQPACKET)
    if server.connect_ex(address) != 0:
        server.close()
        return
    request = marshal.dumps([sys.argv, os.getcwd(), dict(os.environ)])
    streams = b"".join(number.to_bytes(4, sys.byteorder) for number in (0, 1, 2))
    server.sendmsg([request], [(_socket.SOL_SOCKET, _socket.SCM_RIGHTS, streams)])
    server.recv(1)  # returns when the fork exits, which closes the other end
    os._exit(0)

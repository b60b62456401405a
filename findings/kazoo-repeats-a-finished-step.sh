#!/usr/bin/env bash
# kazoo 2.11.0: when the connection breaks before the answer is there, a Counter counts twice and a Queue loses an item.
#
# ZooKeeper cannot say whether a step was carried out whose answer is lost, and kazoo's plain commands raise ConnectionLoss for that
# reason. Its recipes try again: the Counter reads its own new value and adds to it, the Queue finds the item that it has just taken
# out gone, and returns the next one. The caller sees no error. Needs Java; ZooKeeper 3.8.0 comes from Debian 12.
set -euo pipefail
box=$(mktemp -d); trap 'rm -rf "$box"' EXIT
python3 -m venv "$box/venv"
"$box/venv/bin/pip" install --quiet --disable-pip-version-check kazoo==2.11.0
cd "$box"
apt-get download libzookeeper-java=3.8.0-11+deb12u2 libslf4j-java=1.7.32-1 libnetty-java=1:4.1.48-7+deb12u2 \
    libdropwizard-metrics-java=3.2.6-1 libsnappy-java=1.1.8.3-1 >log 2>&1 || { cat log; exit 1; }
for package in *.deb; do dpkg-deb --extract "$package" .; done
venv/bin/python - 2>log <<'PY' || { tail -n 20 log; exit 1; }
import subprocess
import sys
import time
from select import select
from socket import create_connection, create_server
from socketserver import BaseRequestHandler, ThreadingTCPServer
from threading import Thread

import kazoo
from kazoo.client import KazooClient
from kazoo.protocol.serialization import Delete, SetData

losing = set()


class Link(BaseRequestHandler):
    """Passes on what client and server say; in place of the answer to a request of a kind in `losing` it closes, once."""

    def handle(self) -> None:
        with create_connection(("127.0.0.1", port)) as server:
            other = {self.request: server, server: self.request}
            breaks = False
            while True:
                for end in select(list(other), [], [])[0]:
                    data = end.recv(65536)
                    if not data or (end is server and breaks):
                        return
                    kind = int.from_bytes(data[8:12], "big")
                    if end is self.request and kind in losing:
                        losing.remove(kind)
                        breaks = True
                    other[end].sendall(data)


with create_server(("127.0.0.1", 0)) as free:
    port = free.getsockname()[1]
with open("zoo.cfg", "w") as config:
    config.write(f"clientPortAddress=127.0.0.1\nclientPort={port}\ndataDir=data\n")
command = ["java", "-Xmx128m", "-Dzookeeper.admin.enableServer=false", "-cp", "usr/share/java/*"]
command += ["org.apache.zookeeper.server.ZooKeeperServerMain", "./zoo.cfg"]
server = subprocess.Popen(command, stdout=sys.stderr)
ThreadingTCPServer.daemon_threads = True
try:
    with ThreadingTCPServer(("127.0.0.1", 0), Link) as link:
        Thread(target=link.serve_forever, daemon=True).start()
        for _ in range(60):
            time.sleep(0.5)
            try:
                create_connection(("127.0.0.1", port)).close()
                break
            except ConnectionRefusedError:
                continue
        client = KazooClient(f"127.0.0.1:{link.server_address[1]}")
        client.start(timeout=30)
        counter, queue = client.Counter("/counter"), client.Queue("/queue")
        for item in (b"a", b"b", b"c"):
            queue.put(item)
        losing.update((SetData.type, Delete.type))
        counter += 1
        seen = {"0 + 1": counter.value, "get": queue.get(), "left": len(queue)}
        client.stop()
        link.shutdown()
finally:
    server.kill()
    server.wait()
print(f"kazoo {kazoo.__version__}, one answer lost each: {seen}")
assert seen == {"0 + 1": 2, "get": b"b", "left": 1}, "this changed"
PY

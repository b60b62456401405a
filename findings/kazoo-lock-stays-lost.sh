#!/usr/bin/env bash
# kazoo 2.11.0: whoever loses a lock with the session cannot get it back, though nobody else has it.
#
# The server frees the lock when the session ends, and the Lock object goes on taking itself for the holder. With a new session
# `acquire(blocking=False)` says False each time, as if another process had the lock: with one candidate, nobody leads from then on.
# A call of `release` for the lock that is gone already makes the next `acquire` work.
# Needs Java; ZooKeeper 3.8.0 comes from Debian 12.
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
from socket import create_server
from threading import Event

import kazoo
from kazoo.client import KazooClient, KazooState

with create_server(("127.0.0.1", 0)) as free:
    port = free.getsockname()[1]
with open("zoo.cfg", "w") as config:
    config.write(f"clientPortAddress=127.0.0.1\nclientPort={port}\ndataDir=data\n")
command = ["java", "-Xmx128m", "-Dzookeeper.admin.enableServer=false", "-cp", "usr/share/java/*"]
command += ["org.apache.zookeeper.server.ZooKeeperServerMain", "./zoo.cfg"]
server = subprocess.Popen(command, stdout=sys.stderr)
try:
    client = KazooClient(f"127.0.0.1:{port}")
    client.start(timeout=30)
    lock = client.Lock("/lock")
    assert lock.acquire(blocking=False)

    lost, back = Event(), Event()
    client.add_listener(lambda state: lost.set() if state == KazooState.LOST else back.set() if lost.is_set() else None)
    same_session = KazooClient(f"127.0.0.1:{port}", client_id=client.client_id)
    same_session.start(timeout=30)
    same_session.stop()
    assert back.wait(60), "the client has no new session"

    seen = {"in ZooKeeper": lock.contenders(), "acquire": [lock.acquire(blocking=False) for _ in range(3)]}
    lock.release()
    seen["acquire after release"] = lock.acquire(blocking=False)
    client.stop()
finally:
    server.kill()
    server.wait()
print(f"kazoo {kazoo.__version__}, a lock whose session is over: {seen}")
assert seen == {"in ZooKeeper": [], "acquire": [False] * 3, "acquire after release": True}, "this changed"
PY

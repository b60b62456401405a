#!/usr/bin/env bash
# kazoo 2.11.0: a Semaphore with one lease lets in every thread that uses the same object.
#
# Its description says that it works as the semaphore of Python's `threading`, which is made to be shared. Here `acquire` returns
# True at once when the object has a lease already, whichever thread got it, and the first `release` gives away the lease that they
# all rely on. kazoo's Lock makes the second thread wait. One Semaphore object for each thread helps.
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
from concurrent.futures import ThreadPoolExecutor
from socket import create_server
from threading import Barrier

import kazoo
from kazoo.client import KazooClient

THREADS = 3


def threads_inside(door) -> int:
    """How many of three threads are in at one moment."""
    all_tried = Barrier(THREADS)

    def enter(_: int) -> bool:
        is_in = door.acquire(timeout=3)
        all_tried.wait()
        return is_in

    with ThreadPoolExecutor(THREADS) as threads:
        return sum(threads.map(enter, range(THREADS)))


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
    seen = {
        "Lock": threads_inside(client.Lock("/lock")),
        "Semaphore": threads_inside(client.Semaphore("/semaphore", max_leases=1)),
    }
    client.stop()
finally:
    server.kill()
    server.wait()
print(f"kazoo {kazoo.__version__}, threads inside at one moment: {seen}")
assert seen == {"Lock": 1, "Semaphore": 3}, "this changed"
PY

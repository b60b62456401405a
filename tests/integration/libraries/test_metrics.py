"""Tests the dashboard and the alerts of docs/monitoring with a real Prometheus that scrapes a Ray node.

Needs `ray[default]`, and Debian's package `prometheus`.
"""

from __future__ import annotations

import contextlib
import json
import shutil
import subprocess
import threading
import urllib.error
import urllib.parse
import urllib.request
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import ray

from raft_actors import kv
from tests.support.bucket_servers import free_ports
from tests.support.cluster.world import eventually

MONITORING = Path(__file__).parents[3] / "docs" / "monitoring"
needs_prometheus = pytest.mark.skipif(shutil.which("prometheus") is None, reason="apt-get install prometheus")
pytestmark = [pytest.mark.libraries, pytest.mark.cluster, needs_prometheus]


@contextlib.contextmanager
def prometheus(directory: Path) -> Iterator[str]:
    """Runs a Prometheus that scrapes this node, and yields its address."""
    (port,) = free_ports(1)
    (node,) = ray.nodes()
    target = f"{node['NodeManagerAddress']}:{node['MetricsExportPort']}"
    token = {"credentials_file": str(Path.home() / ".ray" / "auth_token")}
    jobs = [{"job_name": "ray", "static_configs": [{"targets": [target]}], "authorization": token}]
    config = {
        "global": {"scrape_interval": "8s"},  # also the timeout of a scrape, which takes over 2 s on a busy machine
        "scrape_configs": jobs,
        "rule_files": [str(MONITORING / "rules.yml")],
    }
    (directory / "prometheus.yml").write_text(json.dumps(config))
    address = f"127.0.0.1:{port}"
    places = [f"--storage.tsdb.path={directory / 'data'}", f"--config.file={directory / 'prometheus.yml'}"]
    server = subprocess.Popen(["prometheus", f"--web.listen-address={address}", *places], stderr=subprocess.DEVNULL)
    try:
        yield address
    finally:
        server.terminate()
        server.wait(20)


def asked(address: str, expression: str) -> list[Any]:
    """The result of a query now."""
    query = expression.replace("$group", "running").replace("$__rate_interval", "1m")
    url = f"http://{address}/api/v1/query?{urllib.parse.urlencode({'query': query})}"
    try:
        with urllib.request.urlopen(url, timeout=10) as answer:
            result: list[Any] = json.load(answer)["data"]["result"]
            return result
    except urllib.error.HTTPError as not_ready:
        not_ready.close()  # it is also an open response
    except OSError:
        pass  # Prometheus does not listen yet
    return []


def test_every_query_of_the_board_finds_data(whole_ray: None, tmp_path: Path) -> None:
    board = json.loads((MONITORING / "board.json").read_text())
    missing = {target["expr"] for panel in board["panels"] for target in panel["targets"]}
    stop = threading.Event()

    @kv.durable("running")
    class Counter:
        count = 0

        def add(self) -> None:
            self.count += 1

    def work() -> None:
        counter: Any = ray.remote(Counter).remote()
        with kv.connect("running", timeout_s=60) as store:
            while not stop.wait(0.05):
                store.put("a", 1)
                store.get("a")
                ray.get(counter.add.remote())

    at_work = threading.Thread(target=work)
    at_work.start()
    try:
        with prometheus(tmp_path) as address:

            def all_found() -> bool:
                for expression in sorted(missing):
                    found = asked(address, expression)
                    if found and found[0]["value"][1] != "NaN":
                        missing.remove(expression)
                return not missing

            eventually(all_found, 120)
    finally:
        stop.set()
        at_work.join()
    assert not missing


@pytest.mark.timeout(300)  # a message is overdue after a minute
def test_the_hosts_of_entities_export_their_collection(whole_ray: None, tmp_path: Path) -> None:
    @kv.durable("running")
    class Kettle:
        def __init__(self, _: str) -> None:
            pass

        def switch_on(self) -> None:
            kv.send(self.boil)

        def boil(self) -> None:
            raise RuntimeError("no water")

        def ping(self) -> None:
            pass

    kettles = kv.entities(Kettle, "kettles", live_max=1)
    ray.get([kettles[str(number)].ping.remote() for number in range(10)])
    ray.get(kettles["0"].switch_on.remote())
    expected = {
        'raft_entities_live{collection="kettles"}': "2",
        'raft_entities_sleeping{collection="kettles"}': "8",
        'raft_entities_failing_messages{collection="kettles"}': "1",
        'raft_entities_overdue_messages{collection="kettles"}': "1",
        'raft_durable_calls_total{class_name="Kettle",method="ping"}': "10",
    }
    with prometheus(tmp_path) as address:
        for metric, value in expected.items():
            eventually(lambda: [x["value"][1] for x in asked(address, f"sum(ray_{metric})")] == [value])  # noqa: B023
    kettles.stop()


def test_the_alerts_fire_when_they_should() -> None:
    subprocess.run(["promtool", "test", "rules", MONITORING / "rules_test.yml"], check=True, cwd=MONITORING)

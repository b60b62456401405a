"""The dashboard and the alerts in docs/monitoring use only metrics and labels that are exported.

tests/integration/libraries/test_metrics.py runs the queries against a real Prometheus.
"""

from __future__ import annotations

import json
import re
from pathlib import Path

import pytest
import yaml

from raft_actors.addons.durable_actors.monitoring.metrics import ACTOR_METRICS
from tests.support.cluster.metrics import labels_by_name

MONITORING = Path(__file__).resolve().parents[2] / "docs" / "monitoring"


def expressions() -> list[str]:
    """The PromQL queries of the dashboard and the alerts."""
    board = json.loads((MONITORING / "board.json").read_text())
    rules = yaml.safe_load((MONITORING / "rules.yml").read_text())
    found = [target["expr"] for panel in board["panels"] for target in panel["targets"]]
    return found + [rule["expr"] for group in rules["groups"] for rule in group["rules"]]


@pytest.mark.parametrize("expression", expressions())
def test_a_query_uses_existing_metrics_and_labels(expression: str) -> None:
    names = re.findall(r"ray_(raft_\w+)", expression)
    assert names
    known = labels_by_name() | {name: {"group", "class_name", *more} for name, (_, more) in ACTOR_METRICS.items()}
    labels = set.intersection(*(known[name] for name in names))
    asked = re.findall(r"by \(([^)]*)\)", expression) + re.findall(r"(\w+)!?=\"", expression)
    assert {label.strip() for each in asked for label in each.split(",")} <= labels


def test_each_alert_waits_and_says_what_to_do() -> None:
    rules = yaml.safe_load((MONITORING / "rules.yml").read_text())
    for rule in (rule for group in rules["groups"] for rule in group["rules"]):
        assert rule["for"]
        assert rule["annotations"].keys() == {"summary", "action"}


def test_a_single_number_on_the_board_is_current_and_the_leader_is_named():
    """A query over the board's hour would show the last sample of a cluster that has vanished."""
    panels = json.loads((MONITORING / "board.json").read_text())["panels"]
    stats = {panel["title"]: panel for panel in panels if panel["type"] == "stat"}
    assert all(target["instant"] for panel in stats.values() for target in panel["targets"])
    assert stats["Quorum"]["targets"][0]["expr"].endswith(" or vector(0)")
    assert stats["Leader"]["options"]["textMode"] == "name"
    assert "{{member}}" in stats["Leader"]["targets"][0]["legendFormat"]

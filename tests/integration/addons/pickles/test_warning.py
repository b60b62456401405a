"""Counts the hits and false alarms of the warning about incomplete pickles, on the real objects in objects.txt.

An object is *lossy* if its loaded copy shows a program something else than the object does. Without the built-in rules,
the known lossy classes stand for unknown ones. `pytest -s` prints each object that is lossy or reported.
"""

from __future__ import annotations

import io
from collections import Counter
from pathlib import Path
from typing import Any

import pytest

from raft_actors.addons.durable_actors.state.warnings.losses import find_losses
from raft_actors.kv.pickling import pickles, type_rules

pytest.importorskip("torch")

pytestmark = [
    pytest.mark.libraries,
    pytest.mark.cluster,
    pytest.mark.timeout(600),
    pytest.mark.filterwarnings("ignore"),
]

MODULES = """argparse array bidict boltons.cacheutils boltons.dictutils boltons.setutils cachetools collections
configparser datetime dateutil.relativedelta decimal difflib email expiringdict fractions functools gymnasium
hdrh.histogram http.cookies intervaltree io ipaddress json matplotlib.figure networkx numpy optuna packaging.version
pandas PIL.Image pyarrow pydantic random requests rtree sortedcontainers sqlalchemy statistics subprocess torch
urllib.parse werkzeug.datastructures xml.etree.ElementTree"""


def tagged(cls: type, *args: Any, **kwargs: Any) -> Any:
    obj = type(f"Tagged{cls.__name__}", (cls,), {"__module__": __name__})(*args, **kwargs)
    obj.tag = "kept"
    return obj


def verdict(line: str, folder: Path) -> str:
    names = {name.partition(".")[0]: __import__(name) for name in MODULES.split()} | {
        "tagged": tagged,
        "folder": folder,
    }
    statements, _, shown = line.partition(" => ")
    exec(statements, names)
    try:
        pickles.pickler(file := io.BytesIO(), is_state=True).dump(names["x"])
        copy = pickles.loads(file.getvalue(), is_trial=True)
    except Exception as failure:
        print("rejected:", statements, repr(failure))
        return "rejected"
    losses = [str(each) for each in find_losses([("x", names["x"])], None) if each.cause]
    expected = repr(eval(shown, names))
    try:
        is_lossy = repr(eval(shown, names | {"x": copy})) != expected
    except Exception:
        is_lossy = True
    result = ("hit" if losses else "miss") if is_lossy else ("false alarm" if losses else "quiet")
    if result != "quiet":
        print(f"{result}:", statements, losses[:2])
    return result


@pytest.mark.parametrize(
    ("has_rules", "expected"),
    [
        (True, {"hit": 7, "miss": 2, "false alarm": 3, "quiet": 91, "rejected": 3}),
        (False, {"hit": 19, "miss": 7, "false alarm": 3, "quiet": 75, "rejected": 2}),
    ],
)
def test_hits_and_false_alarms(
    has_rules: bool, expected: dict[str, int], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(type_rules, "_REDUCERS", {})
    monkeypatch.setattr(type_rules, "ROWS", type_rules.ROWS if has_rules else [])
    lines = Path(__file__).with_name("objects.txt").read_text().splitlines()
    assert Counter(verdict(line, tmp_path) for line in lines if not line.startswith("#")) == expected

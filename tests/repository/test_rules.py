"""Each rule of rules.py reports a small example that violates it, and accepts a similar valid example."""

from __future__ import annotations

from collections.abc import Callable, Iterator

import pytest

from tests.repository import rules
from tests.support.repository.sources import Sources, parse

FINE = '"""Fine."""\n'

Rule = Callable[[Sources], Iterator[str]]


def planted(files: dict[str, str]) -> Sources:
    return Sources(tuple(parse(path, text) for path, text in files.items()))


LAZY = """
from typing import TYPE_CHECKING
from raft_actors._exports import lazy_exports
if TYPE_CHECKING:
    from raft_actors.kv.client import Client as Client
"""
CLIENT = {"kv/client.py": "class Client: ..."}

BROKEN = [
    (rules.import_cycles, {"kv/__init__.py": LAZY, "kv/client.py": "from raft_actors.kv import Client"}, "cycle"),
    (rules.banned_uses, {"raft_actors/cluster/keeper/check.py": "import time\ntime.monotonic()"}, "time arrives"),
    (
        rules.banned_uses,
        {"kv/server/machine.py": "from raft_actors.common import clock\nclock.monotonic_ms()"},
        "time arrives in",
    ),
    (
        rules.import_cycles,
        {
            "kv/a.py": "import raft_actors.kv.b",
            "kv/b.py": "from raft_actors.kv.c import x",
            "kv/c.py": "import raft_actors.kv.a",
        },
        "raft_actors.kv.c",
    ),
    (
        rules.import_cycles,
        {"kv/a.py": "from raft_actors.kv import b", "kv/b.py": "from raft_actors.kv.a import x"},
        "import cycle",
    ),
    (
        rules.import_cycles,
        {"kv/a.py": "if TYPE_CHECKING:\n import raft_actors.kv.b", "kv/b.py": "import raft_actors.kv.a"},
        "import cycle",
    ),
    (rules.banned_uses, {"kv/server/x.py": "import pickle\npickle.loads(b)"}, "pickle.loads"),
    (
        rules.banned_uses,
        {"raft_actors/protocol/entries.py": "from cloudpickle import loads as read\nread(b)"},
        "cloudpickle.loads",
    ),
    (rules.banned_uses, {"raft_actors/core/step.py": "import time as t\nt.time()"}, "time.time"),
    (
        rules.banned_uses,
        {"raft_actors/server/applier.py": "from time import monotonic\nf = monotonic"},
        "time.monotonic",
    ),
    (rules.banned_uses, {"raft_actors/server/applier.py": "from datetime import datetime\ndatetime.now()"}, "now"),
    (rules.banned_uses, {"raft_actors/server/applier.py": "import threading\nthreading.Lock()"}, "threading.Lock"),
    (rules.banned_uses, {"kv/server/machine.py": "import os\nos.urandom(16)"}, "os.urandom"),
    (rules.banned_uses, {"raft_actors/peer/peer.py": "import random\nrandom.uniform(0, 1)"}, "random.uniform"),
    (rules.banned_uses, {"kv/server/x.py": "print(1)"}, "print"),
    (
        rules.harnesses_in_add_ons,
        {rules.STORE_BOUNDARY: "from raft_actors.backends import crash_test_store"},
        "in a test",
    ),
    (rules.harnesses_in_add_ons, {"raft_actors/addons/x.py": "from raft_actors.kv import stand_ins"}, "in a test"),
    *(
        (
            rules.add_ons_through_exports,
            {"kv/__init__.py": "from raft_actors.addons.x import send as send", "kv/cli/x.py": use},
            "raft_actors.kv.send belongs to an add-on",
        )
        for use in ("from raft_actors.kv import send", "from raft_actors import kv\nkv.send()")
    ),
    (rules.banned_uses, {"kv/server/x.py": "import importlib\nimportlib.import_module('ray')"}, "import it at the top"),
    (rules.unbounded_head_calls, {"kv/lifecycle.py": "import ray\nray.get_actor(name)"}, "ray.get_actor hangs"),
    (rules.unbounded_head_calls, {"kv/lifecycle.py": "from ray import nodes\nask_head(nodes())"}, "ray.nodes hangs"),
    (rules.unbounded_head_calls, {"kv/lifecycle.py": "import ray\nray.cluster_resources()"}, "cluster_resources"),
    (rules.unbounded_head_calls, {"kv/lifecycle.py": "Keeper.options(name=name).remote()"}, "pass it to ask_head"),
    (rules.unbounded_head_calls, {"kv/lifecycle.py": "task.remote()"}, "task.remote hangs"),
    (
        rules.private_uses_of_the_client,
        {
            "kv/client.py": "self._calls = 1",
            "raft_actors/addons/durable_actors/commit/x.py": "self._store._calls.wait(request)",
        },
        "self._store._calls is private",
    ),
    (rules.missing_docstrings, {"kv/server/x.py": "import json"}, "no module docstring"),
    (rules.missing_inits, {"kv/__init__.py": "", "kv/cli/main.py": ""}, "kv/cli/main.py: its folder"),
    (rules.faulty_exports, {"kv/__init__.py": LAZY.replace(" as Client", "")}, "Client is not exported"),
    (rules.faulty_exports, {"kv/__init__.py": LAZY, "kv/client.py": ""}, "raft_actors.kv.client defines no Client"),
    (rules.faulty_exports, {"kv/__init__.py": LAZY, "kv/Client.py": ""}, "would hide the name Client"),
    (rules.faulty_exports, {"kv/__init__.py": LAZY, "kv/errors.py": "class KeyOdd: ..."}, "KeyOdd is not public"),
]

PERMITTED = [
    (
        rules.private_uses_of_the_client,
        {
            "kv/client.py": "self._calls = 1",
            "raft_actors/addons/durable_actors/store.py": "store._calls",
            "raft_actors/addons/durable_actors/x.py": "self._calls",
        },
    ),
    (
        rules.import_cycles,
        {"kv/a.py": "from raft_actors.kv.b import x", "kv/c.py": "from raft_actors.kv.b import y", "kv/b.py": ""},
    ),
    (rules.banned_uses, {"kv/pickling/pickles.py": "import cloudpickle\ncloudpickle.loads(b)"}),
    (rules.banned_uses, {"raft_actors/server/actor.py": "import time\ntime.monotonic()"}),
    (rules.banned_uses, {"raft_actors/core/timer.py": "def f(random, time):\n return random.random() + time.time()"}),
    (rules.banned_uses, {"raft_actors/peer/peer.py": "import random, time\ndice: random.Random\ntime.monotonic()"}),
    (rules.banned_uses, {"kv/cli/main.py": "print(1)", "kv/server/x.py": "console.print(1)"}),
    (rules.harnesses_in_add_ons, {rules.STORE_BOUNDARY: "from raft_actors.backends import backend_named"}),
    (
        rules.add_ons_through_exports,
        {
            "kv/__init__.py": "from raft_actors.addons.x import y as y",
            "kv/cli/x.py": "from raft_actors.kv import start",
        },
    ),
    (rules.unbounded_head_calls, {"kv/lifecycle.py": "import ray\nask_head(ray.nodes)\npeer.status.remote()"}),
    (rules.unbounded_head_calls, {"kv/lifecycle.py": "create_or_find(name, lambda: Keeper.options().remote())"}),
    (rules.missing_docstrings, {"kv/server/x.py": FINE}),
    (rules.missing_inits, {"kv/__init__.py": "", "kv/client.py": ""}),
    (rules.faulty_exports, {"kv/__init__.py": LAZY} | CLIENT),
    (
        rules.faulty_exports,
        {
            "kv/__init__.py": f"{LAZY}    from raft_actors.kv.errors import KeyOdd as KeyOdd",
            "kv/errors.py": "class KeyOdd: ...",
        },
    ),
]


@pytest.mark.parametrize(("rule", "files", "complaint"), BROKEN)
def test_rule_reports_a_violation(rule: Rule, files: dict[str, str], complaint: str) -> None:
    assert [line for line in rule(planted(files)) if complaint in line], list(rule(planted(files)))


@pytest.mark.parametrize(("rule", "files"), PERMITTED)
def test_rule_accepts_valid_code(rule: Rule, files: dict[str, str]) -> None:
    assert list(rule(planted(files))) == []


def test_every_rule_is_shown_to_fail_and_to_permit() -> None:
    in_force = {rule for name, rule in vars(rules).items() if name in RULE_NAMES}
    assert {rule for rule, *_ in BROKEN} == in_force == {rule for rule, *_ in PERMITTED}


RULE_NAMES = {
    name for name, rule in vars(rules).items() if getattr(rule, "__annotations__", {}).get("sources") and name[0] != "_"
}

"""With the rules for lossy types switched off, `assert_survives_crashes` finds each loss. With them, none is silent."""

from __future__ import annotations

import collections
import importlib.util
import os
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from raft_actors import kv
from raft_actors.addons.durable_actors.state.objects import views
from raft_actors.kv.pickling import pickles, type_rules
from tests.support.addons.crash_subjects import three_steps
from tests.support.cluster.world import FAST, PATIENCE_S

pytestmark = [
    pytest.mark.libraries,
    pytest.mark.cluster,
    pytest.mark.slow,
    pytest.mark.usefixtures("forked_drivers"),
]


class Words(collections.Counter[str]):
    documents = 0


@kv.durable
class Holder:
    """Makes its object at the first step, and uses it at each step."""

    def __init__(self, library: str, file: Path, *, has_rules: bool) -> None:
        os.chdir(file.parent)  # MuJoCo writes a log file
        if not has_rules:
            type_rules.ROWS.clear()
            type_rules._REDUCERS.clear()
            pickles._try_definition = lambda *_: None
            views.reject_mapped_array = lambda _: NotImplemented  # the code for views applies that rule itself
        self.library, self.file, self.steps = library, file, 0
        self.held: Any = None

    def step(self) -> Any:
        self.steps += 1
        return getattr(self, "_" + self.library.partition(".")[0])(importlib.import_module(self.library))

    def _collections(self, _: Any) -> Any:
        if self.steps == 1:
            self.held = Words("ab")
        self.held.documents += 1
        return self.held.documents

    def _torch(self, torch: Any) -> Any:
        if self.steps == 1:
            self.held = torch.nn.Parameter(torch.ones(2))
            self.optimizer = torch.optim.SGD([self.held], lr=0.25)
            self.held.sum().backward()
        else:
            self.optimizer.step()
        return self.held.tolist()

    def _gymnasium(self, gymnasium: Any) -> Any:
        if self.steps == 1:
            self.held = gymnasium.make("HalfCheetah-v5")
            self.held.reset(seed=1)
        return self.held.step(self.held.action_space.high)[0]

    def _numpy(self, numpy: Any) -> Any:
        if self.steps == 1:
            self.held = numpy.memmap(self.file, mode="w+", shape=1)
        self.held[0] = self.steps
        return self.file.read_bytes()

    def _rtree(self, index: Any) -> Any:
        if self.steps == 1:
            self.held = index.Index()
        self.held.insert(self.steps, (0, 0, 1, 1))
        return self.held.count((0, 0, 1, 1))

    def _hdrh(self, histogram: Any) -> Any:
        if self.steps == 1:
            self.held = histogram.HdrHistogram(1, 1000, 2)
        self.held.record_value(self.steps)
        return self.held.get_mean_value()


@pytest.mark.parametrize(
    ("library", "text", "is_rejected"),
    [
        ("collections", "self.held.documents is 2, and should be 3", False),
        ("torch", "At the crash, self.held.grad", False),
        ("gymnasium", "self.held", False),
        ("numpy", "result[1] is b'\\x01', and should be b'\\x02'", True),
        ("rtree.index", "result[1] is 1, and should be 2", True),
        ("hdrh.histogram", "cannot be loaded", False),
    ],
    ids=["counter", "gradient", "mujoco", "memmap", "rtree", "histogram"],
)
def test_a_loss_is_found_without_its_rule(library: str, text: str, is_rejected: bool, tmp_path: Path) -> None:
    if importlib.util.find_spec(library.partition(".")[0]) is None:
        pytest.skip("`make test-pickles` installs the library")
    survives = partial(
        kv.testing.assert_survives_crashes,
        Holder,
        three_steps,
        args=(library, tmp_path / "file"),
        max_crashes=1,
        seed=1,
        timeout_s=PATIENCE_S,
        config=kv.Config(raft=FAST),
    )
    with pytest.raises(AssertionError, match="with a crash after commit 2") as raised:
        survives(kwargs={"has_rules": False})
    print(raised.value)
    assert text in str(raised.value)
    if is_rejected:
        with pytest.raises(AssertionError, match=r"(?s)even without a crash.*TypeMismatch"):
            survives(kwargs={"has_rules": True}, compare_with_plain=False)
    else:
        assert survives(kwargs={"has_rules": True}) == ["after commit 2, in step()"]

"""The rows of kv/pickling/type_rules.py, against the real libraries. `make test-pickles` installs those."""

from __future__ import annotations

import copy
import os
import signal
import sys
from collections import Counter, deque
from collections.abc import Iterator
from typing import Any

import numpy as np
import pytest
import ray

from raft_actors import kv
from raft_actors.addons.durable_actors.process import advice
from raft_actors.kv import testing
from tests.support.addons.boxes import Sketch, box
from tests.support.addons.shared_memory import assert_writes_reach_the_same

torch = pytest.importorskip("torch")
gymnasium = pytest.importorskip("gymnasium")
histogram = pytest.importorskip("hdrh.histogram")
pydantic = pytest.importorskip("pydantic")
rtree = pytest.importorskip("rtree")

pytestmark = [pytest.mark.libraries, pytest.mark.cluster, pytest.mark.timeout(600)]


@pytest.fixture
def store() -> Iterator[kv.Client]:
    advice.WARNED.clear()
    with testing.memory_store() as store:
        yield store


def trainer_class() -> Any:
    """Returns a local class, which Ray sends by value like a class of a user's script."""

    class Votes(Counter[str]):
        def __init__(self, name: str) -> None:
            self.name = name

    class Trainer:
        def begin(self) -> int:
            torch.manual_seed(0)
            self.model = torch.nn.Linear(2, 1)
            self.optimizer = torch.optim.SGD(self.model.parameters(), lr=0.1, momentum=0.9)
            self.events: list[str] = []
            self.model.weight.register_hook(lambda gradient: 2 * gradient)
            self.model.bias.register_post_accumulate_grad_hook(lambda _: self.events.append("gradient"))
            self.model.register_forward_hook(lambda *_: self.events.append("forward"))
            self.optimizer.register_step_post_hook(lambda *_: self.events.append("step"))
            self.model(torch.ones(2)).sum().backward()
            self.environment = gymnasium.make("Hopper-v5")
            self.environment.reset(seed=0)
            self.environment.action_space.seed(0)
            self._simulate()
            self.latencies = histogram.HdrHistogram(1, 1000, 2)
            self.latencies.record_value(10)
            self.votes, self.sketch = Votes("poll"), Sketch([1])
            self.votes.update("aab")
            return os.getpid()

        def _simulate(self) -> Any:
            return [self.environment.step(self.environment.action_space.sample())[0].tolist() for _ in range(20)]

        def finish(self) -> Any:
            self.model.weight.register_hook(lambda gradient: gradient + 1)  # must not take the id of a saved hook
            self.optimizer.step()
            self.model(torch.ones(2)).sum().backward()
            self.optimizer.step()
            self.latencies.record_value(20)
            return {
                "torch": (self.model.weight.tolist(), self.events),
                "gymnasium": (self._simulate(), self.environment.reset()[0].tolist()),
                "hdrhistogram": self.latencies.encode(),
                "own": (self.votes.name, dict(self.votes), self.sketch.counts),
                "warnings": [each for each in advice.WARNED.values() if "come" in str(each)],
            }

    return Trainer


def test_after_a_kill_the_actor_gives_the_results_of_the_plain_class() -> None:
    advice.WARNED.clear()
    (plain := trainer_class()()).begin()
    rule = kv.TypeRule(Sketch, save=lambda sketch: sketch.counts, load=Sketch)
    with testing.ray_store(members=1) as store:
        durable = kv.durable(types=[rule])(trainer_class())
        actor = ray.remote(num_cpus=0, max_restarts=-1, max_task_retries=-1)(durable).remote()
        os.kill(ray.get(actor.begin.remote()), signal.SIGKILL)
        assert ray.get(actor.finish.remote()) == plain.finish()
        store.put("latencies", plain.latencies)
        store.queue("latencies").put(plain.latencies)
        read = ray.remote(lambda: [store.get("latencies").encode(), store.queue("latencies").get().encode()])
        assert ray.get(read.options(num_cpus=0).remote()) == [plain.latencies.encode()] * 2


def test_an_open_viewer_is_left_out_and_a_call_that_only_reads_writes_nothing(store: kv.Client) -> None:
    actor = box()
    (trainer := trainer_class()()).begin()
    renderer = trainer.environment.unwrapped.mujoco_renderer
    renderer.viewer = renderer._viewers["human"] = (each for each in "")  # like a window, this cannot be pickled
    actor.keep(trainer)
    before = dict(store.scan_iter(".durable/"))
    actor.run(lambda _: None)
    assert dict(store.scan_iter(".durable/")) == before


@pytest.mark.usefixtures("store")
@pytest.mark.parametrize("place", ["attribute", "entry"])
@pytest.mark.parametrize("name", ["Adam", "LBFGS"])
def test_an_optimizer_with_a_scheduler_continues(name: str, place: str, caplog: pytest.LogCaptureFixture) -> None:
    def make() -> Any:
        weights = torch.ones(2, requires_grad=True)
        weights.register_hook(lambda gradient: gradient / 2)
        optimizer = getattr(torch.optim, name)([weights], lr=0.01)
        return weights, optimizer, torch.optim.lr_scheduler.StepLR(optimizer, 1)

    def step(parts: Any) -> Any:
        weights, optimizer, scheduler = parts
        optimizer.step(lambda: ((loss := (weights**4).sum()).backward(), loss.detach())[1])
        scheduler.step()
        return weights.tolist()

    plain = make()
    box().keep(make(), place)
    for _ in range(3):
        assert box().run(lambda self: step(self.kept(place))) == step(plain)
    assert "is incomplete" not in caplog.text


@pytest.mark.usefixtures("store")
def test_a_lost_autograd_graph_is_announced_and_then_raises(caplog: pytest.LogCaptureFixture) -> None:
    loss = torch.ones(2, requires_grad=True).sum()
    box().keep(loss.detach())
    assert "autograd" not in caplog.text
    box().keep(loss)
    assert "would lose the autograd graph of Box.attribute" in caplog.text
    assert box().run(lambda self: self.attribute.item()) == 2
    with pytest.raises(kv.errors.ValueUnreadable, match="forward pass"):
        box().run(lambda self: (2 * self.attribute).backward())


@pytest.mark.usefixtures("store")
def test_an_environment_whose_simulation_cannot_be_pickled_is_rejected() -> None:
    environment = gymnasium.utils.EzPickle()
    environment.frames = (each for each in "ab")
    with pytest.raises(kv.errors.TypeMismatch, match="attribute"):
        box().keep(environment)


@pytest.mark.usefixtures("store")
def test_an_rtree_is_rejected_and_the_advice_works() -> None:
    with pytest.raises(kv.errors.TypeMismatch, match="keep the items in a list"):
        box().keep(rtree.Index())
    box().keep([(7, (0, 0, 1, 1), None)])
    assert box().run(lambda self: list(rtree.Index(iter(self.attribute)).intersection((0, 0, 2, 2)))) == [7]


def test_a_new_field_of_a_pydantic_model_gets_its_default(store: kv.Client, monkeypatch: pytest.MonkeyPatch) -> None:
    def release(**fields: Any) -> Any:
        model = pydantic.create_model("Job", __module__=__name__, name=str, **fields)
        monkeypatch.setattr(sys.modules[__name__], "Job", model, raising=False)
        return model

    store.put("job", release()(name="a"))
    job = release(tries=(int, 3), tags=(list, pydantic.Field(default_factory=list)))
    assert store.get("job").model_dump() == job(name="a").model_dump()


@pytest.mark.usefixtures("store")
@pytest.mark.parametrize("place", ["attribute", "reversed", "entry"])
@pytest.mark.parametrize(
    "case",
    [
        "a = np.zeros(3); t = torch.from_numpy(a) => a += 1 => t += 1",
        "a = np.zeros(4); t, u = torch.from_numpy(a[1:3]), torch.from_numpy(a[2:])[1:] => a += 1 => t += 1 => u += 1",
        "_ = np.zeros(4); t, u = torch.from_numpy(_[:3]), torch.from_numpy(_[2:]) => t += 1 => u += 1",
        "t = torch.zeros(2, 3); a, row = t.numpy(), t[1] => t += 1 => a += 1 => row += 1",
        "_ = torch.zeros(3); a, tail = _.numpy(), _[1:].numpy() => a += 1 => tail += 1",
        "p = torch.nn.Parameter(torch.zeros(2)); a = p.detach().numpy() => p.data += 1 => a += 1",
        "raw = bytearray(4); t = torch.frombuffer(raw, dtype=torch.int16) => raw[0] = 1 => t += 1",
    ],
)
def test_a_tensor_still_shares_its_memory_with_numpy(case: str, place: str) -> None:
    assert_writes_reach_the_same(case, place, {"np": np, "torch": torch})


@pytest.mark.usefixtures("store")
@pytest.mark.parametrize("places", [("attribute", "entry"), ("entry", "attribute")])
def test_an_entry_and_an_attribute_cannot_share_a_tensor_and_its_array(places: tuple[str, str]) -> None:
    for value, view in ((np.zeros(2), torch.from_numpy), (torch.zeros(2), torch.Tensor.numpy)):
        box().keep(value, places[0])
        with pytest.raises(kv.errors.TypeMismatch, match=r"Box\.attribute shares a"):
            box().run(lambda self, view=view: self.keep(view(self.kept(places[0])), places[1]))


@pytest.mark.usefixtures("store")
def test_a_once_call_may_be_repeated_with_an_equal_tensor() -> None:
    @kv.durable
    class Learner:
        steps = 0

        @kv.once(by="batch")
        def learn(self, batch: int, _data: Any) -> int:
            self.steps += 1
            return self.steps

    grid = torch.arange(6.0).reshape(2, 3)
    forms = [torch.clone, torch.Tensor.bfloat16, torch.Tensor.to_sparse, torch.nn.Parameter, lambda x: {"x": x[1, 1]}]
    for batch, form in enumerate([*forms, lambda x: x[:0].new_empty(0, int(x.sum())), torch.Tensor.untyped_storage]):
        is_storage = form is torch.Tensor.untyped_storage
        for equal in (grid, grid.clone()) if is_storage else (grid, grid.T.contiguous().T, grid.repeat(2, 1)[2:]):
            assert Learner().learn(batch, form(equal)) == batch + 1
        with pytest.raises(kv.InvalidArgument, match="other arguments"):
            Learner().learn(batch, form(grid + 1))


@pytest.mark.usefixtures("store")
def test_tensors_that_share_their_storage_still_do_after_a_restart(caplog: pytest.LogCaptureFixture) -> None:
    @kv.durable
    class Model:
        def __init__(self) -> None:
            self.layer = torch.nn.Linear(2, 2)
            self.row = self.layer.weight.detach()[1]
            self.bits = self.row.view(torch.int32)
            self.others = [torch.empty(0), torch.ones(1, dtype=torch.bfloat16), torch.ones(1, device="meta")]

        def fill(self, value: float) -> Any:
            self.layer.weight.data.fill_(value)
            return self.row.tolist(), self.bits.view(torch.float32).tolist()

    for value in (1.0, 2.0, 3.0):
        assert Model().fill(value) == ([value] * 2, [value] * 2)
    assert "is incomplete" not in caplog.text


@pytest.mark.parametrize("place", ["attribute", "entry"])
def test_a_commit_writes_the_changed_tensors_and_they_can_still_be_resized(place: str, store: kv.Client) -> None:
    def step(self: Any) -> Any:
        replay, weights, first, second = self.kept(place)
        replay.append(torch.rand(2500))
        weights[500_000] += 1
        first.resize_(len(first) + 1).fill_(1)
        return weights[500_000].item(), first.tolist(), second.tolist()

    replay = deque((torch.rand(2500) for _ in range(200)), maxlen=200)
    (actor := box()).keep((replay, torch.arange(1e6), torch.zeros(1), torch.zeros(1)), place)
    for count in (1, 2, 3):
        before = store.scan(".durable/")
        assert actor.run(step) == (500_000 + count, [1] * (1 + count), [0])
        actor = box()
        assert sum(store.encode(x).size_bytes for k, x in store.scan_iter(".durable/") if before.get(k) != x) < 200_000
    assert torch.equal(actor.kept(place)[0][0], replay[2])


@pytest.mark.usefixtures("store")
def test_an_entry_must_not_share_its_storage_with_an_attribute() -> None:
    box().keep(torch.nn.Linear(1, 1))
    with pytest.raises(kv.errors.TypeMismatch, match=r"Box\.attribute shares .* copy\.deepcopy"):
        box().run(lambda self: self.keep(self.attribute.state_dict(), "entry"))
    box().run(lambda self: self.keep(copy.deepcopy(self.attribute.state_dict()), "entry"))
    assert box().kept("entry")["bias"] == box().kept().bias

"""After a restart, a write to an array, a buffer or a frame reaches exactly the objects that it reached before."""

from __future__ import annotations

import array
import contextlib
import ctypes
import json
import mmap
import pickle
import types
from itertools import zip_longest
from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd
import pytest

from raft_actors import kv
from raft_actors.addons.durable_actors.state.objects import pandas_blocks
from raft_actors.addons.durable_actors.state.objects.views import ViewReducer
from raft_actors.addons.durable_actors.store import unreserved
from raft_actors.kv.pickling import stored_names
from tests.support.addons.boxes import box
from tests.support.addons.durable import DurableRig
from tests.support.addons.shared_memory import assert_writes_reach_the_same, executed

pytestmark = pytest.mark.usefixtures("rig")

MODULES = {"np": np, "pd": pd, "array": array, "ctypes": ctypes, "pickle": pickle, "types": types}
PLACES = ["attribute", "reversed", "entry"]
FRAME = "df = pd.DataFrame({'price': [1.0, 2.0, 3.0], 'size': [4.0, 5.0, 6.0]})"
WRITE = "df.loc[0, 'price'] = 9"
COLUMNS = ["float", "'Int64'", "'str'", "object", "'M8[s]'", "'category'", "'string[python]'", "'datetime64[s, UTC]'"]

SAVED_BY_ANY_RELEASE = [
    f"{FRAME}; df['open'] = df['price'] => {WRITE} => df.loc[1, 'open'] = 8",
    f"{FRAME}; a, b, c = df.dropna(), df.rename(columns=str.upper), df.assign(n=1) => {WRITE} => a.iloc[1, 1] = 0",
    f"{FRAME}; s, head = df['price'], df.iloc[:2] => s.iloc[1] = 7 => {WRITE}",
    f"{FRAME}; index = pd.Index(df['price']) => {WRITE}",
    f"{FRAME}; by_price = df.set_index('price') => {WRITE}",
    f"{FRAME}; s = df['price'] => part = s[:2]; del s => {WRITE}",
    "s = pd.Series(pd.date_range('2026', periods=2)); index = pd.DatetimeIndex(s) => s.iloc[0] = s.iloc[1]",
    "s = pd.Series(pd.interval_range(0, 2)); t, index = s[:], pd.Index(s) => s.iloc[0] = s.iloc[1]",
    "a = np.zeros((2, 2)); df = pd.DataFrame(a, copy=False) => df.iloc[0, 0] = 1 => a[1] = 2",
    *(f"s = pd.Series([1, 2]).astype({x}); t, df = s[:], s.to_frame() => s.iloc[0] = s.iloc[1]" for x in COLUMNS),
]
CASES = [
    *SAVED_BY_ANY_RELEASE,
    "a = np.zeros(2); s, t = pd.Series(a, copy=False), pd.Series(a, copy=False) => s.iloc[0] = 1 => t.iloc[1] = 2",
    "a = np.zeros((2, 2)); df = pd.DataFrame({'x': a[:, 0], 'y': a[:, 1]}, copy=False) => df.iloc[0, 0] = 1",
    "a = np.array([1, 'b'], object); s = pd.Series(a, copy=False) => s.iloc[0] = 2 => a[1] = 3",
    f"{FRAME}; prices = df['price'].to_numpy() => {WRITE}",
    "m = np.eye(3); hits = m.diagonal() => m += 1",
    "m = np.eye(3); row, column = m[0], m[::-1, 1] => m += 1 => row += 1 => column += 1",
    "a = np.zeros(3); wide = np.broadcast_to(a, (2, 3)) => a += 1",
    "a = np.zeros(5); windows = np.lib.stride_tricks.sliding_window_view(a, 2)[::2] => a += 1",
    "_ = np.arange(9000.0); now, following = _[2:-2], _[3:-1] => now += 1 => following += 1",
    "_ = np.zeros(6); even, odd = _[::2], _[1::2] => even += 1",
    "a = np.zeros(3); tail = a[1:]; a.flags.writeable = False => tail += 1",
    "a = np.zeros((2, 3, 4)).transpose(1, 0, 2).copy('K'); row = a[1] => a[1, 0] = 1 => row[1] = 2",
    "a = np.arange(200).astype('M8[s]'); tail = np.broadcast_to(a[198:], 2) => a[199] = a[0]",
    "a = np.array([1, 'b', None]); tail = a[1:] => a[1] = 2 => tail[1] = 3",
    "_ = np.array([1, 'b', None, 4]); first, second = _[1:3], _[:1:-1] => first[1] = 2 => second[1] = 3",
    "a = np.zeros(2, 'i8,O'); numbers, objects = a['f0'], a['f1'] => numbers += 1 => objects[0] = 'a'",
    "_ = np.zeros(3, 'i8,O'); numbers, tail = _['f0'], _[1:] => numbers += 1",
    "a = np.zeros(3); masked = np.ma.array(a, mask=[0, 1, 0]) => a += 1 => masked[2] = 5",
    "m = np.ma.array([1, 2, 3], mask=[0, 1, 0]); tail = m[1:] => m[1] = 4 => m[2] = np.ma.masked",
    "a = np.zeros(2, 'i4,i4'); records = a.view(np.recarray) => records.f0[0] = 1",
    "a = np.zeros(2, 'i4,i4'); record, alone = a[1], a.copy()[0] => a['f0'] += 1 => record['f1'] = alone['f1'] = 2",
    "a = np.zeros(2, 'i4,O').view(np.recarray); record = a[1] => a.f0 += 1 => record.f1 = 'a'",
    "prices = {}; proxy = types.MappingProxyType(prices) => prices['tea'] = 1",
    "raw = bytearray(8); a = np.frombuffer(raw, 'i2', offset=2) => raw[2] = 1 => a[1] = 2",
    "raw = array.array('i', [1, 2]); a = np.frombuffer(raw, 'i4').reshape(2, 1) => raw[0] = 3 => a[1] = 4",
    "raw = (ctypes.c_int * 2)(); a = np.ctypeslib.as_array(raw); raw = memoryview(raw).cast('B') => a += 1",
    "a = pickle.loads(pickle.dumps(np.eye(2), 5)); hits = a.diagonal() => a += 1",
    "raw = bytearray(8); view, fixed = memoryview(raw)[2:], memoryview(raw).toreadonly() => raw[2] = 1 => view[1] = 2",
    "raw = bytearray(range(16)); view = memoryview(raw)[2:].cast('h')[::-2] => raw[14] = 0 => view[1] = 2",
    "raw = bytearray(4); square = memoryview(raw).cast('B', (2, 2)) => raw[3] = 1 => square[0, 0] = 2",
    "_ = memoryview(bytearray(8)); first, second = _[1:4], _[3:6] => first[2] = 1 => second[0] = 2",
    "a = np.eye(2); view = memoryview(a[0]) => a += 1 => view[1] = 5.0",
    "alone, fixed, empty = memoryview(bytearray(b'abc'))[::2], memoryview(b'a'), memoryview(b'') => alone[0] = 1",
]


@pytest.mark.slow(except_cases=13)
@pytest.mark.parametrize("case", CASES, ids=range(len(CASES)))
def test_a_write_reaches_what_it_reached_before(case: str) -> None:
    for place in PLACES:
        assert_writes_reach_the_same(case, place, MODULES)


def test_pandas_separates_the_frames_that_release_1_1_0_has_saved(store: kv.Client) -> None:
    """The state has the variables of each case in a list. Release 1.1.0 has also loaded it, and saved it again."""
    stored = json.loads(Path(__file__).with_name("frames_of_1.1.0.json").read_text())
    unreserved(store).put_many({key: kv.types.Encoded(bytes.fromhex(value)) for key, value in stored.items()})
    makes, *rounds = zip_longest(*(case.split(" => ") for case in SAVED_BY_ANY_RELEASE), fillvalue="pass")

    def execute_each(codes: tuple[str, ...], variables: list[dict[str, Any]]) -> list[dict[str, Any]]:
        return [executed(code, MODULES, names) for code, names in zip(codes, variables, strict=True)]

    execute_each(makes, plain := [{} for _ in makes])
    for writes in rounds:
        assert box().run(lambda self, writes=writes: execute_each(writes, self.kept())) == execute_each(writes, plain)


def test_the_blocks_of_an_unknown_pandas_get_copies(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pandas_blocks, "references_of", lambda holder: (stored_names.references_of(holder)[0], None))
    for case in SAVED_BY_ANY_RELEASE[:4]:
        assert_writes_reach_the_same(case, "attribute", MODULES)


def test_a_call_that_only_reads_writes_nothing(rig: DurableRig) -> None:
    values: list[dict[str, Any]] = [{} for _ in CASES]
    for case, names in zip(CASES, values, strict=True):
        executed(case.partition(" => ")[0], MODULES, names)
    (first := box()).keep(values)
    for actor in (lambda: first, box):
        started, writes_before = actor(), rig.write_count
        started.run(lambda self: [executed("pass", MODULES, names) for names in self.kept()])
        assert rig.write_count == writes_before


@pytest.mark.parametrize("place", ["attribute", "entry"])
def test_an_array_owns_its_memory_again_with_the_same_flags(place: str) -> None:
    def make() -> list[Any]:
        kinds = ("f8", ">i4", "M8[s]", "O", "U2", "i4,O", np.dtypes.StringDType())
        cubes = [np.zeros(shape, kind) for kind in kinds for shape in ((2, 3, 50), (1, 0, 1))]
        arrays = [x.copy("K") for cube in cubes for x in (cube, cube.T, cube.transpose(1, 0, 2))] + [np.array(1)]
        fixed = [each.copy("K") for each in arrays]
        for each in fixed:
            each.flags.writeable = False
        return [np.zeros(2), *arrays, *fixed]

    def described(arrays: list[Any]) -> list[Any]:
        return [(str(each.flags), each.dtype, each.size and each.strides, each.tolist()) for each in arrays]

    box().keep(make(), place)
    for _ in range(2):
        assert box().run(lambda self: described(self.kept(place))) == described(make())
    box().run(lambda self: self.kept(place)[0].resize(4, refcheck=False))
    assert box().run(lambda self: self.kept(place)[0].shape) == (4,)


def test_an_item_may_be_a_view_of_its_own_array() -> None:
    grid = np.empty(3, object)
    grid[0] = grid[1:]
    box().keep(grid)
    box().run(lambda self: self.kept()[0].fill(7))
    assert box().run(lambda self: self.kept()[1:].tolist()) == [7, 7]


def test_views_do_not_bring_the_rest_of_their_array_into_the_store(store: kv.Client) -> None:
    large, objects = np.random.default_rng(0).random((300, 300)), np.array([1, 2, 3, (each for each in "")])
    frame = pd.DataFrame(large)
    frame["again"] = frame[0]
    box().keep([large[0], large[5:7], large[6:8], frame.iloc[:2], objects[:2], objects[1:3]], "entry")
    box().keep(np.broadcast_to(large[100], (2, 300)))
    assert kv.list_durable(store)[0].size_bytes < large.nbytes / 10


@pytest.mark.parametrize(
    ("make", "view"),
    [
        (lambda: np.eye(2), np.diagonal),
        (lambda: bytearray(2), memoryview),
        (lambda: bytearray(8), np.frombuffer),
        (lambda: np.zeros(3), lambda each: np.lib.stride_tricks.sliding_window_view(each, 2)),
    ],
)
@pytest.mark.parametrize("places", [("attribute", "entry"), ("entry", "attribute")])
def test_sharing_between_an_entry_and_an_attribute_is_rejected(make: Any, view: Any, places: tuple[str, str]) -> None:
    box().keep(make(), places[0])
    with pytest.raises(kv.errors.TypeMismatch, match=r"Box\.attribute shares a .* give one side a copy"):
        box().run(lambda self: self.keep(view(self.kept(places[0])), places[1]))
    box().run(lambda self: self.keep(view(pickle.loads(pickle.dumps(self.kept(places[0])))), places[1]))


@pytest.mark.parametrize(
    ("make", "outcome"),
    [
        ("a = np.eye(2); b = a[0]", "error"),
        ("a = np.eye(2); b = [a.diagonal()]", "error"),
        ("a = bytearray(2); b = memoryview(a)", "error"),
        ("a = [np.eye(2)]; b = a[0][1]", "warning"),
        ("_ = np.zeros(4); a, b = _[:3], _[1:]", "warning"),
        ("_ = np.zeros(4); a, b = _[:2], _[2:]", "nothing"),
        ("a = np.zeros(4); a.flags.writeable = False; b = a[1:]", "nothing"),
        (f"{FRAME}; head, prices = df[:2], df['price']", "nothing"),
    ],
)
def test_entries_that_overlap_share_an_object(make: str, outcome: str, caplog: pytest.LogCaptureFixture) -> None:
    executed(make, MODULES, names := {})
    error = pytest.raises(kv.errors.TypeMismatch, match="holds the same object")
    with error if outcome == "error" else contextlib.nullcontext():
        box().run(lambda self: self.table.update(names))
    assert ("separate copies" in caplog.text) == (outcome == "warning")
    box().run(lambda self: self.table.update({name: np.array(value) for name, value in names.items()}))


def test_an_entry_may_show_the_index_of_a_frame_but_not_a_column() -> None:
    frame = pd.DataFrame({"price": [1.0, 2.0]}, index=[5, 9])
    (started := box()).run(lambda self: (self.keep(frame), self.keep(frame.index.to_numpy(), "entry")))
    with pytest.raises(kv.errors.TypeMismatch, match=r"Box\.attribute shares a"):
        started.run(lambda self: self.keep(self.kept()["price"].to_numpy(), "entry"))


def test_an_entry_and_an_attribute_may_show_one_array_if_no_write_connects_them() -> None:
    square, fixed = np.eye(3), np.eye(3)
    fixed.flags.writeable = False
    for entry, attribute in [
        (square[1:, 0], square.diagonal()),
        ([hits := square.diagonal()], hits),
        (fixed[1], fixed),
    ]:
        box().run(lambda self, values=(entry, attribute): (self.keep(values[0], "entry"), self.keep(values[1])))


def test_what_cannot_stay_a_view_is_rejected_and_a_copy_is_not() -> None:
    words = np.array(["a", "b", "c"], np.dtypes.StringDType())
    with pytest.raises(kv.errors.TypeMismatch, match=r"overlapping arrays of StringDType.* a copy\(\)"):
        box().keep([words, words[1:]])
    box().keep([words, words[1:].copy()])
    box().keep([words[::2], words[1::2]])
    with pytest.raises(kv.errors.TypeMismatch, match="in shared memory"):
        box().keep(memoryview(mmap.mmap(-1, 1)))


def test_an_array_of_numbers_has_the_pickle_that_numpy_gives_it() -> None:
    for dtype in ["?", ">i4", *np.typecodes["AllInteger"], *np.typecodes["AllFloat"]]:
        read_only = np.ones(2, dtype)
        read_only.flags.writeable = False
        for each in (read_only, *(np.ones(shape, dtype, order) for shape in ((), 0, (2, 3)) for order in ("C", "F"))):
            ours = ViewReducer(saves_bases=True).reduce_array(each)
            assert pickle.dumps(ours, 5) == pickle.dumps(each.__reduce_ex__(5), 5), (dtype, each)


@pytest.mark.parametrize("places", [("attribute", "entry"), ("entry", "attribute")])
def test_without_copy_on_write_an_entry_and_an_attribute_share_no_frame(places, monkeypatch):
    """With pandas 2, a write to a frame reaches its slices, but would no longer do so after a restart."""
    monkeypatch.setattr(pd, "__version__", "2.2.3")
    monkeypatch.setattr(pd, "get_option", {"mode.copy_on_write": False}.get)
    (started := box()).keep(pd.DataFrame({"price": [1.0, 2.0]}), places[0])
    with pytest.raises(kv.errors.TypeMismatch, match=r"shares a .* give one side a copy"):
        started.run(lambda self: self.keep(self.kept(places[0]).iloc[:1], places[1]))
    box().run(lambda self: self.keep(self.kept(places[0]).iloc[:1].copy(), places[1]))

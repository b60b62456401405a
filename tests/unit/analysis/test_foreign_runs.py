"""A run from a stranger is harmless: its texts control no terminal, its links get no write, and a wrong meta.json is an
error with a sentence."""

from __future__ import annotations

import copy
import json
import os
import warnings
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner, Result

import raft_actors
from raft_actors import analysis
from raft_actors.analysis.__main__ import main
from raft_actors.analysis.meta import FIELDS
from raft_actors.analysis.plots.figures import without_pyplot
from raft_actors.recording.schema import FRAMES, ColumnType, RawValue, Row
from raft_actors.recording.writer import RunFacts, RunWriter

pytestmark = pytest.mark.cpu_only

FOREIGN = "\x1b[31mred\x9b\u202e\rand\nOK: forged"
"""An escape sequence, its 8-bit form, a change of the writing direction, and two line ends."""


def op(name: str, at: int, version: int, text: str) -> Row:
    row = {"op_id": f"{text}{at}", "client": text, "op": name, "key": text, "status": "ok", "version": version}
    return row | {"t_invoke": at, "t_return": at + 5, "value": RawValue("str", bytes(version))}


def write(directory: Path, text: str = "plain") -> Path:
    """Writes a run with a stale read and a durable actor, which has `text` wherever a run can have text."""
    facts = RunFacts(cluster_size=1, fsync=text, nodes=(text,), versions={text: text}, config={text: 1})
    with RunWriter(directory, facts) as writer:
        for each in (op("put", 0, 1, text), op("put", 10, 2, text), op("get", 20, 1, text), op(text, 30, 1, text)):
            writer.record("ops", each)
        for name in ("calls", "commits"):
            filled = {
                ColumnType.NAME: text,
                ColumnType.TEXT: text,
                ColumnType.DETAILS: {text: 1},
                ColumnType.FLAG: False,
            }
            columns = FRAMES[name].columns
            writer.record(name, {x.key: x.values[0] if x.values else filled.get(x.kind, 1) for x in columns})
        writer.record("events", {"time": 0, "member": 0, "kind": "leader", "details": {"term": 1}})
        writer.record("events", {"time": 1, "member": 0, "kind": text})
        writer.record("faults", {"fault_id": text, "kind": text, "target": text, "t_start": 15, "t_end": 40})
    change_meta(directory, name=text, host=text)
    return directory


def change_meta(directory: Path, **changes: Any) -> None:
    path = directory / "meta.json"
    path.write_text(json.dumps(json.loads(path.read_text()) | changes))


def invoke(*arguments: object) -> Result:
    """`color=True` makes click behave as on a terminal. Otherwise it removes some escape sequences."""
    return CliRunner().invoke(main, list(map(str, arguments)), color=True, catch_exceptions=False)


def assert_harmless(text: str) -> None:
    assert all(line.isprintable() and not line.startswith("OK: forged") for line in text.split("\n")), ascii(text)


@pytest.fixture(scope="module")
def run(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return write(tmp_path_factory.mktemp("foreign") / FOREIGN, FOREIGN)


@pytest.mark.long
@pytest.mark.filterwarnings("error")  # Matplotlib's warning of a missing glyph repeats the control character
class TestFigures:
    TEXT = "_$x^$\x1b\x9b\u202e\r"
    IN_THE_PAGES = frozenset(
        f"plot_{name}" for name in ("rate", "latency", "percentiles", "call_times", "attribute_writes")
    )
    """`test_the_pages_are_written` draws these, with the same arguments."""

    @pytest.fixture(scope="class")
    @classmethod
    def marked(cls, tmp_path_factory: pytest.TempPathFactory) -> analysis.Run:
        return analysis.load_run(write(tmp_path_factory.mktemp("figures") / cls.TEXT, cls.TEXT))

    @pytest.mark.slow(except_cases=3)
    @pytest.mark.parametrize(
        "name", sorted({name for name in analysis.__all__ if name.startswith("plot_")} - IN_THE_PAGES)
    )
    def test_a_plot_draws_foreign_text(self, marked: analysis.Run, name: str) -> None:
        arguments = {
            "plot_tail": (marked, "client"),
            "plot_breakdown": (marked, "client"),
            "plot_tails": ({self.TEXT: marked},),
            "plot_samples": (marked, "fsync_ms"),
            "plot_sweep": (analysis.concat({1: marked, 2: marked}, names=[self.TEXT]),),
        }
        with without_pyplot():
            getattr(analysis, name)(*arguments.get(name, (marked,))).figure.draw_without_rendering()

    def test_a_legend_names_the_client(self, marked: analysis.Run) -> None:
        with without_pyplot():
            (entry,) = analysis.plot_tail(marked, "client").get_legend().get_texts()
        assert entry.get_text() == r" _\$x^\$\x1b\x9b\u202e\r"

    def test_the_pages_are_written(self, marked: analysis.Run, tmp_path: Path) -> None:
        analysis.write_report(marked, analysis.check_run(marked), tmp_path / "report.html")
        analysis.write_comparison(marked, marked, tmp_path / "comparison.html")

    @pytest.mark.slow
    def test_the_report_of_a_sweep_names_the_client_that_was_delayed(self, tmp_path: Path) -> None:
        with raft_actors.simulate(seed=1) as sim:
            store = sim.connect(label="$x^$")
            for delay_ms in (1, 2, 3):
                sim.faults.delay((delay_ms, delay_ms), src="$x^$")
                for number in range(10):
                    store.put("a", number)
        analysis.write_report(sim.run, analysis.check_run(sim.run), tmp_path / "report.html")
        assert "$x^$" in (tmp_path / "report.html").read_text()


@pytest.mark.long
class TestTheTerminal:
    @pytest.mark.parametrize(
        ("arguments", "code"),
        [
            ("summary RUN --by=key --by=client --by=fault", 0),
            ("summary RUN --format=json", 0),
            ("summary RUN --format=yaml", 0),
            ("explain RUN --by=key", 0),
            ("check RUN --export=-", 1),
            ("check RUN --format=yaml", 1),
            ("compare RUN RUN", 0),
        ],
    )
    def test_no_command_prints_a_control_character(self, run: Path, arguments: str, code: int) -> None:
        result = invoke(*(run if each == "RUN" else each for each in arguments.split()))
        assert (result.exit_code, "forged" in result.output) == (code, True), result.output
        assert_harmless(result.output)

    @pytest.mark.parametrize("command", main.commands)
    def test_nor_does_an_error_a_warning_or_a_traceback(
        self, run: Path, command: str, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        def load_run(path: Path) -> None:
            warnings.simplefilter("always")
            warnings.warn(FOREIGN, stacklevel=1)
            raise KeyError(path) from TypeError(FOREIGN.partition("\n")[0])

        paths = [run / "missing"] * (2 if command == "compare" else 1)
        missing = invoke(command, *paths)
        monkeypatch.setattr(analysis, "load_run", load_run)
        crashed = invoke(command, *paths)
        assert ("no directory" in missing.stderr, "warning" in crashed.stderr, "Traceback" in crashed.stderr) == (
            1,
            1,
            1,
        )
        assert_harmless(missing.output + crashed.output)

    def test_nor_does_the_sentence_on_a_gap(self, tmp_path: Path) -> None:
        run = write(tmp_path)
        change_meta(run, trimmed={FOREIGN: {"rows": 1, "until_ns": 1}}, clock_bounds_ns={FOREIGN: 1})
        for result in (invoke("summary", run), invoke("compare", run, run)):
            assert "forged" in result.stderr
            assert_harmless(result.output)

    def test_nor_does_printing_a_run_or_a_verdict(self, run: Path) -> None:
        verdict = analysis.check_run(loaded := analysis.load_run(run))
        for each in (loaded, verdict, verdict.order, *verdict.illegal):
            assert_harmless(str(each))


@pytest.fixture
def victim(tmp_path: Path) -> Iterator[Path]:
    """A file outside the run, which must stay as it is."""
    (path := tmp_path / "victim").write_text("mine")
    before = path.stat()
    yield path
    assert (path.read_text(), path.stat().st_mode, path.stat().st_mtime_ns) == (
        "mine",
        before.st_mode,
        before.st_mtime_ns,
    )


def is_private_file(path: Path) -> bool:
    return not path.is_symlink() and path.stat().st_mode & 0o777 == 0o600 and path.stat().st_size > 0


class TestLinks:
    @pytest.mark.long
    @pytest.mark.filterwarnings("default:Glyph")
    @pytest.mark.parametrize(
        ("arguments", "names"),
        [
            ("report RUN", ["report.html"]),
            ("trace RUN", ["trace.json"]),
            ("replay RUN", ["replay.html"]),
            ("report RUN RUN", ["comparison.html"]),
            ("check RUN --figures RUN --export RUN/history", ["illegal-0.png", "illegal-numbers.png", "history"]),
        ],
    )
    @pytest.mark.usefixtures("without_figures")
    def test_a_command_replaces_a_link_with_a_file_of_mode_0600(
        self, tmp_path: Path, victim: Path, arguments: str, names: list[str]
    ) -> None:
        """Also checks what these commands print. `TestFigures` renders the pages of a foreign run."""
        run = write(tmp_path / FOREIGN, FOREIGN)
        for name, link in zip(names, (os.symlink, os.link, os.symlink), strict=False):
            link(victim, run / name)
        result = invoke(*(each.replace("RUN", str(run)) for each in arguments.split()))
        assert ("forged" in result.output, "Traceback" in result.output) == (True, False), result.output
        assert_harmless(result.output)
        assert all(is_private_file(run / name) for name in names)

    @pytest.mark.long
    def test_close_run_neither_writes_nor_copies_through_a_link(self, tmp_path: Path, victim: Path) -> None:
        run = write(tmp_path / "run")
        (run / "ops.parquet.new").symlink_to(victim)
        (run / "events.jsonl").symlink_to((run / "events.jsonl").rename(tmp_path / "elsewhere"))
        (run / "faults.parquet").symlink_to(tmp_path / "absent")
        assert analysis.close_run(run) is False
        assert is_private_file(run / "ops.parquet")
        assert not any(path.exists() for path in (run / "events.parquet", tmp_path / "absent"))
        assert analysis.load_run(run).meta["complete"]

    def test_a_stream_that_the_user_names_is_not_replaced(self, tmp_path: Path) -> None:
        reading, writing = os.pipe()
        with open(reading) as pipe:
            with open(writing, "w"):
                invoke("check", write(tmp_path), "--export", f"/dev/fd/{writing}")
            assert len(pipe.readlines()) == 3

    def test_an_error_names_the_file_that_could_not_be_written(self, tmp_path: Path) -> None:
        result = invoke("check", write(tmp_path), "--export", tmp_path / "absent" / "history")
        assert "absent/history" in result.stderr

    def test_the_recorder_rejects_a_link_in_place_of_its_directory(self, tmp_path: Path) -> None:
        (tmp_path / "empty").mkdir()
        (tmp_path / "run").symlink_to(tmp_path / "empty")
        with pytest.raises(analysis.RunError, match="directory of its own"):
            write(tmp_path / "run")
        assert not any((tmp_path / "empty").iterdir())

    @pytest.mark.skipif(os.geteuid() != 0, reason="only root can give a directory to another user")
    def test_the_recorder_rejects_another_users_directory(self, tmp_path: Path) -> None:
        (tmp_path / "run").mkdir()
        os.chown(tmp_path / "run", 54321, 54321)
        with pytest.raises(analysis.RunError, match="another user"):
            write(tmp_path / "run")

    def test_the_recorder_keeps_its_directory_if_another_takes_the_name(self, tmp_path: Path, victim: Path) -> None:
        with RunWriter(run := tmp_path / "run", RunFacts(cluster_size=1)) as writer:
            moved = run.rename(tmp_path / "moved")
            run.mkdir()
            for name in ("ops.jsonl", "meta.json.new"):
                (run / name).symlink_to(victim)
            writer.record("ops", op("put", 0, 1, "k"))
        assert len(analysis.load_run(moved).ops) == 1


def wrong_versions(value: Any) -> Iterator[Any]:
    """Yields the value with a wrong type or number, as a whole and at each place within it."""
    yield [[]] if isinstance(value, dict) else {"x": {"x": []}}
    if type(value) is int:
        yield from ("1", 1.5, None, True, -1, 10**400)
    for place in value if isinstance(value, dict) else range(len(value)) if isinstance(value, list) else ():
        for wrong in wrong_versions(value[place]):
            changed = copy.copy(value)
            changed[place] = wrong
            yield changed


class TestMeta:
    def test_every_field_is_checked_at_every_depth(self, tmp_path: Path) -> None:
        run = write(tmp_path)
        counts = dict.fromkeys(("dropped", "malformed", "clock_bounds_ns"), {"ops": 1})  # noqa: RUF024
        trimmed = {"ops": {"rows": 1, "until_ns": 1}}
        change_meta(run, **counts, trimmed=trimmed, other_clocks=["ops"], has_expiring_keys=True, config={"x": "y"})
        change_meta(run, simulated=True, seed=7, simulation={"x": "y"})
        meta = json.loads((run / "meta.json").read_text())
        assert meta.keys() == FIELDS.keys(), "each field that a run has must be in FIELDS"
        analysis.load_run(run)
        for name, value in meta.items():
            for wrong in ["1"] if FIELDS[name] is int else wrong_versions(value):  # any int is right there
                (run / "meta.json").write_text(json.dumps(meta | {name: wrong}))
                with pytest.raises(analysis.RunError, match=name):
                    analysis.load_run(run)

    @pytest.mark.parametrize("command", main.commands)
    def test_a_command_says_which_field_is_wrong(self, tmp_path: Path, command: str) -> None:
        change_meta(write(tmp_path), trimmed={"ops": 3})
        result = invoke(command, *[tmp_path] * (2 if command == "compare" else 1))
        assert result.stderr.startswith("Error: ")
        assert "trimmed['ops'] must be dict, got 3" in result.stderr

    def test_very_deep_nesting_is_not_json(self, tmp_path: Path) -> None:
        (tmp_path / "meta.json").write_text("[" * 200_000)
        with pytest.raises(analysis.RunError, match="is not JSON"):
            analysis.load_run(tmp_path)

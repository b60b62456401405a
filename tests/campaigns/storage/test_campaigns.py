"""Tests the five storage campaigns: a short run of each passes on the real code, and detects planted bugs."""

from __future__ import annotations

import ast
import gc
import json
import os
import shutil
import subprocess
import sys
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from raft_actors.errors import LogDamaged
from raft_actors.storage import directory, records, recovery, snapshots, wal
from raft_actors.storage.files import Files
from raft_actors.storage.records import RecordFrame
from raft_actors.storage.wal import FileStorage
from tests.campaigns.mutants.scratch import UNFINISHED_BYTECODE
from tests.campaigns.storage import crashes, damage, directories, failures, fuzz, lost_files
from tests.support.campaigns import UnitResult
from tests.support.campaigns.outcome import ROOT
from tests.support.storage.faulty_files import FaultyFiles
from tests.support.storage.found import Found
from tests.support.storage.memory import measured
from tests.support.storage.target import Decoder

MIB = 1 << 20


def rules(outcome: UnitResult) -> set[str]:
    return {finding.rule for finding in outcome.findings}


@pytest.fixture
def small(monkeypatch: pytest.MonkeyPatch) -> None:
    """Workloads of few steps."""
    monkeypatch.setattr(crashes, "STEP_COUNT", 5)
    monkeypatch.setattr(crashes, "SUBSETS_PER_POINT", 4)
    monkeypatch.setattr(failures, "STEP_COUNT", 3)


def nothing_happens(*_: Any, **__: Any) -> None:
    """A no-op, with which a test disables a function of the product."""


# -- crashes -----------------------------------------------------------------------------------------------------------


@pytest.mark.usefixtures("small")
@pytest.mark.long
class TestCrashes:
    def test_the_real_storage_passes_and_all_kinds_of_images_occur(self) -> None:
        outcome = crashes.run_unit(1, images=600)
        assert rules(outcome) == set()
        assert outcome.done >= 600
        assert {"torn tails", "kills before a power cut", "images at depth 2"} <= set(+Counter(outcome.counters))

    @pytest.mark.slow
    def test_a_unit_is_a_function_of_its_number(self, monkeypatch: pytest.MonkeyPatch) -> None:
        monkeypatch.setattr(crashes, "STEP_COUNT", 2)
        assert crashes.run_unit(3, images=20) == crashes.run_unit(3, images=20)

    @pytest.mark.parametrize(
        ("where", "name", "planted", "found"),
        [
            # An acknowledgement before the disk has it.
            (FaultyFiles, "sync_data", nothing_happens, {"acknowledged entry lost", "start counter repeated"}),
            # A torn tail taken for damage.
            (recovery, "_read_group", lambda *_: reject(), {"a crash became a rejection"}),
            # No counter, so two starts with one number.
            (recovery, "max", lambda *_, default=0: default, {"start counter repeated", "a crash became a rejection"}),
            # No sync marks are written.
            (wal, "encode_mark", lambda *_, **__: (b"", 0), {"a crash became a rejection"}),
        ],
        ids=["no sync", "a tear is damage", "no start counter", "no mark"],
    )
    def test_a_planted_durability_bug_is_found(
        self, where: Any, name: str, planted: object, found: set[str], monkeypatch: pytest.MonkeyPatch
    ) -> None:
        monkeypatch.setattr(where, name, planted, raising=False)
        outcome = crashes.run_unit(1, images=600)
        assert rules(outcome)
        assert rules(outcome) <= found | {"the workload itself failed", "half a group", "genesis lost or changed"}

    def test_a_start_that_trusts_the_page_cache_is_found(self, monkeypatch: pytest.MonkeyPatch) -> None:
        """What a start reads and tells may be in the page cache alone."""
        monkeypatch.setattr(FileStorage, "_begin", begin_without_syncing)
        found = {rule for unit in range(3) for rule in rules(crashes.run_unit(unit, images=600))}
        assert found & {"acknowledged entry lost", "term back", "vote changed", "start counter repeated"}

    def test_a_finding_has_the_crash_history_and_a_replay_command(self, monkeypatch: pytest.MonkeyPatch) -> None:
        monkeypatch.setattr(FaultyFiles, "sync_data", nothing_happens)
        (finding,) = crashes.run_unit(1, images=600).findings
        assert "then the power failed and left" in finding.text
        assert finding.replay == "python -m tests.campaigns.storage crashes --first 1 --count 1"


def reject() -> None:
    raise LogDamaged("planted")


_BEGIN = FileStorage._begin


def begin_without_syncing(self: FileStorage, log: recovery.RecoveredLog) -> None:
    files = self._files
    self._files = SyncsNothing(files)  # type: ignore[assignment]
    try:
        _BEGIN(self, log)
    finally:
        self._files = files


class SyncsNothing:
    """A wrapper of `Files` whose syncs do nothing."""

    def __init__(self, files: Files) -> None:
        self._files = files

    def sync(self, descriptor: int) -> None:
        pass

    sync_data = sync

    def __getattr__(self, name: str) -> Any:
        return getattr(self._files, name)


# -- damage ------------------------------------------------------------------------------------------------------------

SAMPLE = slice(7, None, 1_499)


def without_checksum(data: bytes, at: int, end: int, chain: int) -> RecordFrame | None:
    """A record as it stands there, whatever its CRC says."""
    if end - at < records.FRAME_BYTES or data[at : at + 2] != records.MAGIC:
        return None
    _, version, kind, length, index, term = records._HEAD.unpack_from(data, at)
    behind = at + records._HEAD.size + length
    if behind + 4 > end:
        return None
    crc = int.from_bytes(data[behind : behind + 4], "little")
    return RecordFrame(version, kind, index, term, data[behind - length : behind], crc, behind + 4)


def judge_sample() -> dict[str, int]:
    """Runs a sample of the corruptions, and counts the results."""
    counts: dict[str, int] = {}
    for form, case in damage._plan(0)[SAMPLE]:
        word = measured(partial(damage.judge, directories.make(0, form), case), True)
        counts[word] = counts.get(word, 0) + 1
    return counts


@pytest.fixture(scope="module")
def cached_plan() -> None:
    """Lists the corruptions before a bug is planted. They stay cached, so the garbage collector need not walk them."""
    gc.collect()
    gc.disable()
    try:
        damage._plan(0)
        gc.freeze()
    finally:
        gc.enable()


@pytest.mark.usefixtures("cached_plan")
@pytest.mark.long
class TestDamage:
    @pytest.mark.slow
    def test_the_log_is_as_large_as_promised_and_every_bit_of_it_is_flipped(self) -> None:
        log = directories.make(0, directories.Form.MARKED)
        plan = [case for form, case in damage._plan(0) if form is directories.Form.MARKED]
        names = directories.log_names(log.files)
        sizes = {name: len(log.files.cached_names[name].cache) for name in names}
        assert sum(sizes.values()) >= directories.LOG_BYTES
        flips = [(case.name, *case.spans) for case in plan if case.kind == "bit flipped" and case.name in sizes]
        places = {(name, (at, at + 1)) for name, size in sizes.items() for at in range(size)}
        assert places == set(flips)
        assert len(flips) == 8 * sum(sizes.values())
        cuts = {(case.name, case.spans[0][0]) for case in plan if case.kind == "cut short"}
        assert {(name, at) for name, size in sizes.items() for at in range(size)} <= cuts

    def test_the_real_storage_passes_a_sample_of_corruptions(self) -> None:
        assert set(judge_sample()) >= {"rejected", "the last group lost", "an older snapshot and the same log"}

    @pytest.mark.parametrize(
        ("name", "planted", "found"),
        [
            ("_require_no_mark_after", nothing_happens, "silent loss"),
            (
                "read_frame",
                without_checksum,
                "not the declared error",
            ),
        ],
        ids=["every tear is a torn tail", "checksums are not looked at"],
    )
    def test_a_planted_recovery_bug_is_found(
        self, name: str, planted: Callable[..., Any], found: str, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        monkeypatch.setattr(recovery, name, planted)
        with pytest.raises(Found) as caught:
            judge_sample()
        assert caught.value.rule in (found, "changed data")

    def test_a_rejection_that_does_not_locate_the_damage_is_found(self, monkeypatch: pytest.MonkeyPatch) -> None:
        vague = LogDamaged("something is damaged; run `raft-kv member replace`", file="/data/x", offset=0, index=0)
        monkeypatch.setattr(recovery, "damaged", lambda *_: vague)
        with pytest.raises(Found, match="imprecise rejection"):
            judge_sample()

    def test_a_rejection_that_changes_something_is_found(self, monkeypatch: pytest.MonkeyPatch) -> None:
        monkeypatch.setattr(recovery, "_chain_of", lambda directory, *_: tidy_up(directory))
        with pytest.raises(Found, match="a rejection changed something"):
            judge_sample()


def tidy_up(directory: Any) -> None:
    directory.files.unlink(directory.descriptor, damage.IDENTITY)
    raise recovery.damaged(directory.path, damage.IDENTITY, 0, 0, "planted")


# -- io-errors ---------------------------------------------------------------------------------------------------------


@pytest.mark.usefixtures("small")
@pytest.mark.long
class TestFailures:
    def test_the_real_storage_passes_every_io_error(self) -> None:
        outcome = failures.run_unit(1)
        assert rules(outcome) == set()
        assert {f"stopped: {failure}" for failure in failures.FAILURES} <= set(+Counter(outcome.counters))

    def test_a_failed_sync_that_is_ignored_is_found(self, monkeypatch: pytest.MonkeyPatch) -> None:
        sync = FaultyFiles.sync_data

        def sync_and_hope(self: FaultyFiles, descriptor: int) -> None:
            with suppress(OSError):
                sync(self, descriptor)

        monkeypatch.setattr(FaultyFiles, "sync_data", sync_and_hope)
        assert rules(failures.run_unit(1)) & {"an error went unnoticed", "acknowledged entry lost", "term back"}

    def test_a_failed_sync_that_is_tried_again_is_found(self, monkeypatch: pytest.MonkeyPatch) -> None:
        """The second sync succeeds, but the bytes are lost."""
        sync = FaultyFiles.sync_data

        def sync_twice(self: FaultyFiles, descriptor: int) -> None:
            try:
                sync(self, descriptor)
            except OSError:
                sync(self, descriptor)

        monkeypatch.setattr(FaultyFiles, "sync_data", sync_twice)
        assert rules(failures.run_unit(1))

    def test_a_short_write_that_is_taken_for_a_whole_one_is_found(self, monkeypatch: pytest.MonkeyPatch) -> None:
        def write_once(files: Files, descriptor: int, data: bytes, offset: int) -> None:
            files.write(descriptor, data, offset)

        monkeypatch.setattr(directory, "write_all", write_once)
        assert rules(failures.run_unit(3))

    def test_half_a_snapshot_that_is_taken_for_a_whole_one_is_found(self, monkeypatch: pytest.MonkeyPatch) -> None:
        def write_once(writer: snapshots.SnapshotWriter, descriptor: int, part: bytes) -> None:
            writer._files.write(descriptor, part, writer._offset)

        monkeypatch.setattr(snapshots.SnapshotWriter, "_write", write_once)
        assert rules(failures.run_unit(3))

    def test_a_storage_that_continues_after_a_failure_is_found(self, monkeypatch: pytest.MonkeyPatch) -> None:
        monkeypatch.setattr(FileStorage, "_require_usable", nothing_happens)
        assert rules(failures.run_unit(1)) & {"answered after a failure", "written after a failure"}


# -- fuzz --------------------------------------------------------------------------------------------------------------


def planted(decode: Callable[[bytes], Any], **more: Any) -> Decoder:
    return Decoder(name="planted", decode=decode, samples=(b"good",), errors=(ValueError,), **more)


class TestFuzz:
    def test_the_real_decoders_pass_and_mutations_get_past_the_checksums(self) -> None:
        outcome = fuzz.run_unit(0, inputs=1_000)
        assert rules(outcome) == set()
        assert outcome.done == 1_000
        assert {"rejected", "accepted, the same bytes", "accepted, survives the way"} <= set(+Counter(outcome.counters))

    def test_a_unit_is_a_function_of_its_number(self) -> None:
        assert fuzz.run_unit(5, inputs=200) == fuzz.run_unit(5, inputs=200)

    def test_every_decoder_of_the_product_is_fuzzed(self) -> None:
        files = (
            *ROOT.glob("tests/campaigns/storage/decoders*.py"),
            ROOT / "tests/support/storage/on_disk.py",
            ROOT / "tests/support/server/messages.py",
        )
        known = "".join(file.read_text() for file in files)
        delegating = ["decode_handle", "unpacker"]  # these parse nothing: they pass the bytes to Ray and to zipfile
        assert [name for name in decoder_names() if name not in known] == delegating

    @pytest.mark.parametrize(
        ("decoder", "rule"),
        [
            (planted(lambda data: data[10]), "not the declared error"),
            (planted(lambda data: bytes(65 * MIB)), "too much memory"),
            (planted(lambda data: data.lower(), encode=bytes, exact=True), "two forms of one value"),
            (planted(bytes, encode=lambda value: value[:-1]), "does not survive the way"),
            (planted(bytes, encode=lambda value: {}[value]), "accepted what cannot be encoded"),
        ],
        ids=lambda given: given if isinstance(given, str) else "",
    )
    def test_a_planted_decoder_bug_is_found(self, decoder: Decoder, rule: str, monkeypatch: pytest.MonkeyPatch) -> None:
        monkeypatch.setattr(fuzz, "DECODERS", (replace(decoder, samples=(b"GOOD enough",)),))
        assert rules(fuzz.run_unit(0, inputs=300)) == {rule}

    def test_a_declared_error_is_not_a_finding(self) -> None:
        assert fuzz.judge(planted(int), b"x") == "rejected"


def decoder_names() -> list[str]:
    """Functions that decode, and codecs of messages, wherever they are defined in the product."""
    names = []
    for package in ("raft_actors", "kv"):
        for path in sorted((ROOT / package).rglob("*.py")):
            if "app" in path.parts:
                continue  # what the command line reads is a person's
            text = path.read_text()
            if not any(word in text for word in ("def decode", "def unpack", "def read_entry", "Codec[")):
                continue  # to parse all files would take seconds
            for node in ast.parse(text).body:
                if isinstance(node, ast.FunctionDef) and node.name.startswith(("decode", "unpack", "read_entry")):
                    names.append(node.name)
                elif isinstance(node, ast.AnnAssign) and ast.unparse(node.annotation).startswith("Final[Codec["):
                    names += [ast.unparse(node.target)] if not ast.unparse(node.target).startswith("_") else []
    return names


# -- the command line -------------------------------------------------------------------------------------------------


def command_line(*arguments: str, tree: Path = ROOT) -> tuple[int, dict[str, Any], str]:
    """Runs the campaign's command. Returns its exit code, its last line as JSON, and all output."""
    ended = subprocess.run(
        [sys.executable, "-m", "tests.campaigns.storage", *arguments],
        check=False,
        cwd=tree,
        env={**os.environ, "PYTHONPATH": str(tree), "PYTHONDONTWRITEBYTECODE": "1"},
        capture_output=True,
        text=True,
        timeout=110,
    )
    assert ended.stdout, ended.stderr
    last = ended.stdout.splitlines()[-1]
    return ended.returncode, json.loads(last) if last.startswith("{") else {}, ended.stdout


@pytest.mark.long
class TestCommandLine:
    @pytest.mark.slow
    def test_a_single_unit_can_be_run_by_its_number(self) -> None:
        code, summary, _ = command_line("fuzz", "--first", "2", "--count", "1", "--json")
        assert code == 0
        assert summary == {"campaign": "fuzz", "end": "complete", "count_run": 1, "items_run": 2_000, "noun": "inputs"}

    @pytest.mark.slow
    def test_a_finding_is_reported_and_reproduced_by_its_unit_number(self, tmp_path: Path) -> None:
        for package in ("raft_actors", "kv", "tests"):
            shutil.copytree(ROOT / package, tmp_path / package, ignore=UNFINISHED_BYTECODE)
        broken = tmp_path / "raft_actors" / "storage" / "wal.py"
        source = broken.read_text()
        assert source.count("            self._files.sync_data(descriptor)\n") == 1
        broken.write_text(source.replace("            self._files.sync_data(descriptor)\n", ""))
        code, summary, text = command_line("crashes", "--json", tree=tmp_path)
        assert (code, summary["count_run"], summary["case"]) == (1, 1, 0)
        assert summary["rule"] in text
        assert "power failed" in summary["text"]
        code, again, _ = command_line("crashes", "--json", "--first", "0", "--count", "1", tree=tmp_path)
        assert (code, again["rule"], again["text"]) == (1, summary["rule"], summary["text"])
        assert not (tmp_path / "docs").exists()

    @pytest.mark.slow
    def test_an_unknown_campaign_is_rejected(self) -> None:
        ended = subprocess.run(
            [sys.executable, "-m", "tests.campaigns.storage", "k7"],
            check=False,
            cwd=ROOT,
            capture_output=True,
            timeout=60,
        )
        assert ended.returncode == 2


# -- lost files --------------------------------------------------------------------------------------------------------


@pytest.mark.long
class TestLostFiles:
    def test_the_real_member_passes(self) -> None:
        outcome = lost_files.run_unit(1, steps=60)
        assert outcome.findings == ()
        assert outcome.counters["starts"] > 0

    def test_a_member_that_overlooks_its_earlier_files_is_found(self, monkeypatch: pytest.MonkeyPatch) -> None:
        monkeypatch.setattr(FileStorage, "_check_earlier_files", nothing_happens)
        assert rules(lost_files.run_unit(1)) == {"a start fails"}

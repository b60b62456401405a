"""`raft-kv` without a Ray cluster: its help texts, and the message and exit code for each usage error."""

from __future__ import annotations

import re
import socket
import subprocess
import sys
import textwrap
from collections.abc import Iterator
from contextlib import nullcontext
from pathlib import Path
from types import SimpleNamespace

import click
import pytest
from click.testing import CliRunner, Result

from raft_actors import kv
from raft_actors.analysis.__main__ import main as raft_analysis
from raft_actors.kv.cli import plugins, top
from raft_actors.kv.cli.command_list import SECTIONS
from raft_actors.kv.cli.main import cli
from raft_actors.kv.cli.members import losses
from raft_actors.kv.cli.options import Common, command_options
from tests.support.repository.sources import ROOT

COMMANDS = {
    *("count", "delete-prefix", "names", "quota", "flush"),
    "append",
    "bench",
    "archive",
    "delete",
    "demo",
    "doctor",
    "dump",
    "get",
    "list",
    "load",
    "put",
    "restart-member",
    "scan",
    "shutdown",
    "member",
    "move-leader",
}
COMMANDS |= {"recover", "snapshot", "start", "status", "top", "watch", "locks", "unlock", "queue"}
COMMANDS |= {name for section in plugins.PACKAGES.values() for name in section.summaries}


def invoke(*words: str, stdin: str | None = None) -> Result:
    return CliRunner(env={"RAY_ADDRESS": ""}).invoke(cli, words, input=stdin, prog_name="raft-kv")


QUESTIONS = {"unlock", "get", "delete", "status", "doctor"}
"""Commands whose exit code 1 means "no", and which therefore fail with code 2."""


@pytest.fixture
def unused_address() -> str:
    """An address where nothing listens."""
    with socket.socket() as taken:
        taken.bind(("127.0.0.1", 0))
        return f"127.0.0.1:{taken.getsockname()[1]}"


@pytest.mark.parametrize("command", ["top", "watch"])
def test_ctrl_c_ends_a_continuous_command_with_code_0(command: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """Without Click's message "Aborted!"."""

    def interrupted(*_: object) -> Iterator[kv.types.Change]:
        raise KeyboardInterrupt
        yield

    store = SimpleNamespace(watch=lambda prefix, since: nullcontext(interrupted()))
    monkeypatch.setattr(Common, "connected", lambda _: nullcontext())
    monkeypatch.setattr(Common, "store", lambda _, **__: nullcontext(store))
    monkeypatch.setattr(top.Sample, "at", lambda _: next(interrupted()))
    result = invoke(command)
    assert (result.exit_code, result.output) == (0, "")


class TestWithoutRay:
    @pytest.mark.parametrize(
        "words",
        [
            *(["start"], ["list"], ["status"], ["get", "k"], ["put", "k", "v"], ["append", "k", "v"], ["delete", "k"]),
            *(
                ["snapshot", "save", "f"],
                ["snapshot", "restore", "f"],
                ["recover", "--from", "0", "--force-new-cluster"],
            ),
            *(
                ["scan"],
                *(["watch"], ["locks"], ["unlock", "x"], ["queue", "x"]),
                ["dump"],
                ["doctor"],
                ["restart-member", "0"],
                ["shutdown"],
                ["shutdown", "--delete-data", "--yes"],
            ),
        ],
        ids=" ".join,
    )
    def test_every_command_says_in_one_sentence_how_to_start_ray(self, words: list[str], unused_address: str) -> None:
        result = invoke(*words, "--address", unused_address)
        assert (result.exit_code, result.stdout) == (2 if words[0] in QUESTIONS else 1, "")
        assert result.stderr.startswith(f"Error: No Ray head answers at '{unused_address}'")
        assert "`ray start --head`" in result.stderr
        assert result.stderr.count("\n") == 1

    def test_the_environment_names_the_address_and_the_option_wins(self, unused_address: str) -> None:
        runner = CliRunner(env={"RAY_ADDRESS": unused_address})
        assert unused_address in runner.invoke(cli, ["status"]).stderr
        assert "'elsewhere'" in runner.invoke(cli, ["status", "--address", "elsewhere"]).stderr

    @pytest.mark.parametrize("address", ["local", "ray://127.0.0.1:1"])
    def test_an_address_that_would_start_a_ray_or_is_no_cluster_is_rejected(self, address: str) -> None:
        result = invoke("start", "--address", address)
        assert result.exit_code == 1
        assert "is not the address of a running cluster" in result.stderr

    def test_an_invalid_name_is_rejected_before_connecting(self, unused_address: str) -> None:
        result = invoke("--name", "a/b", "status", "--address", unused_address)
        assert result.exit_code == 2
        assert "cannot name a store" in result.stderr


def commands_of(group: click.Group, *words: str) -> Iterator[tuple[tuple[str, ...], click.Command]]:
    """Every command and what is typed to reach it, the groups themselves too."""
    yield words, group
    for name, command in group.commands.items():
        if isinstance(command, click.Group):
            yield from commands_of(command, *words, name)
        else:
            yield (*words, name), command


VERBS = {
    *("Add", "Analyze", "Append", "Check", "Compare", "Copy", "Count", "Delete", "Export", "Import", "Inspect", "List"),
    *("Measure", "Print", "Promote", "Rebuild", "Release", "Remove", "Replace", "Restart", "Run", "Save", "Set"),
    *("Show", "Spread", "Start", "Stop", "Transfer", "Upload", "Write"),
}
"""The verbs with which a command's summary may begin. Add one if a new command needs it."""


class TestHelp:
    @pytest.mark.parametrize("program", [cli, raft_analysis], ids=["raft-kv", "raft-analysis"])
    def test_no_text_ends_in_the_middle_of_a_sentence(self, program: click.Group) -> None:
        for words, command in commands_of(program):
            shown = CliRunner().invoke(program, [*words, "--help"], terminal_width=80).stdout
            assert not re.search(r"[\w,;:]\.\.\.(?=\s)", shown), shown
            prose = str(command.help).partition("\b")[0]  # examples and tables follow this marker
            assert prose.strip().endswith("."), f"{words}: say what it does, in sentences"

    def test_every_command_is_in_exactly_one_titled_section(self) -> None:
        assert sorted(name for rows in SECTIONS.values() for name, _, _ in rows) == sorted(cli.commands)
        shown = invoke("--help").stdout
        assert all(f"\n{title}:\n  {rows[0][0]} " in shown for title, rows in SECTIONS.items())

    @pytest.mark.long
    def test_help_and_usage_errors_import_no_large_library(self) -> None:
        """The list of commands does not import durable actors either."""
        calls = [([*words, "--help"], 0) for words, _ in commands_of(cli)]
        calls += [(words.split(), 2) for words in ("stat", "get", "start --members=0", "load", "bench --seeds=2")]
        program = f"""
            import runpy, sys
            sys.modules.update(dict.fromkeys(["ray", "rich", "pandas", "pyarrow", "matplotlib"]))  # their import fails
            for words, exit_code in {calls}:
                sys.argv[1:] = words
                try:
                    runpy.run_module("raft_actors.kv")
                except SystemExit as end:
                    assert end.code == exit_code, words
                assert words != ["--help"] or "raft_actors.addons.durable_actors" not in sys.modules
        """
        command = [sys.executable, "-c", textwrap.dedent(program)]
        done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=60, check=False)
        assert (done.returncode, "Traceback" in done.stderr) == (0, False), done.stderr
        assert done.stdout.startswith("Usage: raft-kv [OPTIONS] COMMAND")

    @pytest.mark.parametrize("program", [cli, raft_analysis], ids=["raft-kv", "raft-analysis"])
    def test_every_summary_begins_with_a_verb_and_is_listed_in_full(self, program: click.Group) -> None:
        for words, command in commands_of(program):
            summary = str(command.help).splitlines()[0]
            assert summary.split()[0].rstrip(",") in VERBS, f"{words}: begin with an imperative verb"
            assert summary.endswith("."), f"{words}: the first line must be a whole sentence"
            if words:
                assert summary in " ".join(CliRunner().invoke(program, [*words[:-1], "--help"]).stdout.split())

    @pytest.mark.parametrize("program", [cli, raft_analysis], ids=["raft-kv", "raft-analysis"])
    def test_every_option_has_a_help_text(self, program: click.Group) -> None:
        for words, command in commands_of(program):
            options = [each for each in command.params if isinstance(each, click.Option)]
            assert [each.name for each in options if not (each.help or "")[:1].isupper()] == [], words


class TestEvenNumbers:
    def test_the_tolerance_text_advises_against_an_even_number_of_voters(self) -> None:
        assert losses(3) == "Voters: 3. The store can tolerate the loss of 1 of them."
        assert "loss of 1 of them. That is no better than with 3, so prefer an odd number of voters." in losses(4)
        assert "loss of none of them. That is no better than with 1, so prefer an odd number of voters." in losses(2)


class TestOptions:
    def test_help_lists_every_command(self) -> None:
        result = invoke("--help")
        assert result.exit_code == 0
        assert set(cli.commands) == COMMANDS
        assert all(f"\n  {name} " in result.stdout for name in COMMANDS)

    def test_all_commands_but_demo_take_the_common_options(self) -> None:
        commands = [each for top in cli.commands.values() for each in getattr(top, "commands", {"": top}).values()]
        common = {"--address", "--name", "--timeout", "--format"}
        lacking = [each.name for each in commands if common - {word for option in each.params for word in option.opts}]
        assert lacking == ["demo"]

    def test_common_options_stand_before_or_after_the_command_and_after_wins(
        self, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        seen: list[Common] = []

        @click.command()
        @command_options
        def look(common: Common) -> None:
            seen.append(common)

        monkeypatch.setattr(cli, "commands", {"look": look})
        for words in (["look"], ["--name", "a", "--timeout", "3", "look", "--name", "b", "--format", "json"]):
            assert invoke(*words).exit_code == 0
        assert seen == [Common(), Common(name="b", timeout=3.0, format="json")]
        assert [common.timeout_s for common in seen] == [5.0, 3.0]

    @pytest.mark.parametrize(
        "words",
        [
            *(["--timeout", "0", "list"], ["list", "--timeout", "nan"], ["list", "--timeout", "1e9"]),
            *(["list", "--format", "xml"], ["start", "--members", "0"], ["start", "--placement", "zone"]),
            *(
                ["put", "k", "{", "--json"],
                ["put", "k", "v", "--if-version", "-1"],
                ["get", "k", "--consistency", "eventual"],
            ),
            *(["snapshot", "save"], ["snapshot", "restore", "f", "--members", "0"], ["recover", "--force-new-cluster"]),
            *(
                ["scan", "--limit", "0"],
                ["restart-member", "one"],
                ["load", "-", "--no-header"],
                ["bench", "--seconds", "0"],
            ),
        ],
        ids=" ".join,
    )
    def test_invalid_arguments_are_usage_errors(self, words: list[str]) -> None:
        result = invoke(*words)
        assert (result.exit_code, result.stdout) == (2, "")
        assert "Error: " in result.stderr

    def test_deleting_data_asks_first_and_no_is_the_default(self) -> None:
        for answer in ("n\n", "\n", ""):
            result = invoke("shutdown", "--delete-data", stdin=answer)
            assert result.exit_code == 1
            assert "Permanently delete the data of store 'default'" in result.stderr
            assert "Aborted" in result.stderr

    def test_recover_requires_force_new_cluster(self) -> None:
        result = invoke("recover", "--from", "1")
        assert (result.exit_code, result.stdout) == (1, "")
        assert "Acknowledged writes that only the other members hold will be lost" in result.stderr
        assert "add --force-new-cluster" in result.stderr
        assert "`raft-kv --name default member replace`" in result.stderr

    def test_load_asks_for_the_format_of_an_unknown_file_type(self, tmp_path: Path) -> None:
        file = tmp_path / "words.parquet"
        file.write_text("a 1\n")
        result = invoke("load", str(file))
        assert (result.exit_code, result.stdout) == (2, "")
        assert "Give --input-format" in result.stderr

    def test_load_reports_a_missing_file(self, tmp_path: Path) -> None:
        result = invoke("load", str(tmp_path / "none.csv"))
        assert result.exit_code == 1
        assert "No such file" in result.stderr


class TestWithoutExtras:
    """Libraries that are optional may be missing."""

    @staticmethod
    def run(module: str, *words: str, without: str) -> subprocess.CompletedProcess[str]:
        code = (
            f"import sys\nsys.path.insert(0, {str(ROOT)!r})\n"
            f"sys.modules.update(dict.fromkeys({without.split()!r}))\n"
            f"from {module} import main\nsys.argv[1:] = {list(words)!r}\nmain()"
        )
        return subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, timeout=60, check=False)

    @pytest.mark.slow
    def test_the_demo_and_the_benchmark_load_without_pandas(self) -> None:
        done = self.run("raft_actors.kv.cli.main", "bench", "--drop=0", without="pandas pyarrow matplotlib")
        assert done.stderr == "Error: The analysis needs pandas: pip install --upgrade pandas pyarrow matplotlib.\n"

    @pytest.mark.long
    def test_the_analysis_without_pandas_says_in_one_sentence_what_to_install(self) -> None:
        done = self.run("raft_actors.analysis.__main__", "summary", str(ROOT), without="pandas")
        assert (done.returncode, done.stdout) == (1, "")
        assert done.stderr == "Error: The analysis needs pandas: pip install --upgrade pandas pyarrow matplotlib.\n"

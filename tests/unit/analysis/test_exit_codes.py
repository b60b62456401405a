"""Commands such as `raft-kv get` answer yes or no with exit code 0 or 1, so any failure must exit with code 2."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import click
import pytest
from click.testing import CliRunner

from raft_actors.analysis.exit_codes import NO, No, Question, Questions, preserve_exit_code

ROOT = Path(__file__).resolve().parents[3]
PROGRAM = """
import sys, click
from raft_actors.analysis.exit_codes import Question, Questions, preserve_exit_code
@click.group(cls=Questions)
def program(): pass
@program.command(cls=Question)
@click.argument("code", type=int)
@click.pass_context
def ask(context, code):
    with preserve_exit_code(code):
        for _ in range(100):
            click.echo("x" * 10_000)
    context.exit(code)
program()
"""


def raised(failure: BaseException) -> Callable[[], None]:
    def ask() -> None:
        raise failure

    return ask


def exit_code(ask: Callable[[], None], kind: type[click.Command] = Question) -> tuple[int, str]:
    program = Questions(commands=[kind("ask", callback=ask)])
    result = CliRunner().invoke(program, ["ask"])
    return result.exit_code, result.stderr


class TestAQuestion:
    def test_yes_is_0_and_no_is_1(self) -> None:
        assert exit_code(lambda: None) == (0, "")
        assert exit_code(raised(No("no such key"))) == (1, "Error: no such key\n")

    @pytest.mark.parametrize(
        ("failure", "said"),
        [
            (click.ClickException("no Ray"), "no Ray"),
            (KeyboardInterrupt(), "interrupted"),
            (click.Abort(), "interrupted"),
            (MemoryError(), "memory"),
            (BrokenPipeError(32, "Broken pipe"), "Broken pipe"),
            (PermissionError(13, "Permission denied", "meta.json"), "meta.json"),
            (RecursionError("too deep"), "Traceback"),
            (AssertionError("a bug"), "Traceback"),
        ],
        ids=lambda value: type(value).__name__,
    )
    def test_a_failure_exits_with_2(self, failure: BaseException, said: str) -> None:
        code, stderr = exit_code(raised(failure))
        assert code == 2
        assert said in stderr

    def test_other_commands_fail_with_1(self) -> None:
        assert exit_code(raised(click.ClickException("no Ray")), click.Command)[0] == 1

    @pytest.mark.parametrize("failure", [OSError(28, "No space left on device"), MemoryError(), KeyboardInterrupt()])
    def test_a_failure_while_printing_a_no_keeps_the_exit_code(self, failure: BaseException) -> None:
        def ask(code: int) -> None:
            with preserve_exit_code(code):
                raise failure
            raise No("no order")

        assert exit_code(lambda: ask(NO))[0] == 1
        assert exit_code(lambda: ask(0))[0] == 2


@pytest.mark.long
@pytest.mark.parametrize(("code", "seen"), [(1, 1), (0, 2)])
@pytest.mark.parametrize("to", ["| head -c 1", pytest.param("> /dev/full", marks=pytest.mark.linux("/dev/full"))])
def test_a_closed_pipe_or_full_disk_never_gives_a_wrong_answer(to: str, code: int, seen: int) -> None:
    """Python itself exits with 120 if it cannot flush stdout."""
    shell = f"set -o pipefail; {sys.executable} -c '{PROGRAM}' ask {code} {to}"
    done = subprocess.run(["bash", "-c", shell], cwd=ROOT, capture_output=True, timeout=60, check=False)
    assert done.returncode == seen, done.stderr

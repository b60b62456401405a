"""Click classes for *questions*: commands whose exit code is their answer, 0 for yes and 1 for no, as with grep.

Examples are `raft-kv get` (does the key exist?) and `raft-analysis check` (is the run linearizable?).

Python and click exit with 1 on any error. Where 1 is an answer (no such key, no quorum), a script would
mistake a crash for a no. So a question that fails without an answer exits with `UNANSWERED`.
"""

from __future__ import annotations

import contextlib
import os
import sys
from collections.abc import Iterator
from typing import Any, Final

import click

from raft_actors.analysis.terminal import print_traceback, printable

NO: Final = 1
UNANSWERED: Final = 2
"""Click uses the same code for a usage error."""
OF_JUDGEMENT: Final = {"ok": 0, "illegal": NO, "unknown": 3}
"""The exit code of a command that has checked a run for linearizability, by the value of its `Judgement`."""


class Question(click.Command):
    """A command whose exit code 1 is an answer."""


class No(click.ClickException):
    """The answer is no; the message explains it."""

    exit_code = NO


class Unanswered(click.ClickException):
    """There is no answer; the message says why."""

    exit_code = UNANSWERED


@contextlib.contextmanager
def preserve_exit_code(code: int) -> Iterator[None]:
    """Wraps all output once the answer is known, so that a no stays a no even if writing fails."""
    try:
        yield
    except BaseException as failure:
        if code != NO:
            raise
        _discard_stdout()
        with contextlib.suppress(OSError):
            click.echo(
                "Error: the command's answer is no (exit code 1), but its output is incomplete because writing "
                f"it failed: {_sentence(failure)}",
                err=True,
            )


class Questions(click.Group):
    """A group of commands, some of them questions."""

    def invoke(self, ctx: click.Context) -> Any:
        """Run the command. If a question crashes, print the traceback here, because Python would exit with 1."""
        try:
            return super().invoke(ctx)
        except No, click.UsageError, click.exceptions.Exit:
            raise
        except BaseException as failure:
            if not isinstance(self.get_command(ctx, ctx.invoked_subcommand or ""), Question):
                raise
            raise _unanswered(failure) from failure


def _unanswered(failure: BaseException) -> Unanswered:
    if isinstance(failure, OSError):
        _discard_stdout()
    elif isinstance(failure, Exception) and not isinstance(failure, click.ClickException | click.Abort | MemoryError):
        print_traceback(failure)
    return Unanswered(_sentence(failure))


def _sentence(failure: BaseException) -> str:
    match failure:
        case click.ClickException():
            return failure.format_message()
        case KeyboardInterrupt() | click.Abort():
            return "interrupted"
        case MemoryError():
            return "the memory ran out: run the command on a machine with more free memory"
        case _:
            return printable(str(failure)) or type(failure).__name__


def _discard_stdout() -> None:
    """Discard stdout. After a failed write (closed pipe, full disk) Python would flush again and exit with 120."""
    with contextlib.suppress(OSError):
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())

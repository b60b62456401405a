"""Keeps foreign text from controlling a terminal, and shows progress there. `raft-kv` and `raft-analysis` share this.

For example, a key may hold an escape sequence that clears the screen, or a newline and a forged verdict. `printable`
shows such characters as Python writes them in a string.
"""

from __future__ import annotations

import sys
import traceback
import warnings
from collections.abc import Callable, Iterator
from contextlib import contextmanager

import click


def printable(text: str) -> str:
    """Returns the text on one line, with each control character escaped."""
    return text if text.isprintable() else repr(text)[1:-1]


def echo(*lines: object, err: bool = False) -> None:
    """Prints each argument as one line."""
    click.echo("\n".join(printable(str(line)) for line in lines), err=err)


def print_traceback(failure: BaseException) -> None:
    echo(*"".join(traceback.format_exception(failure)).rstrip("\n").split("\n"), err=True)


@contextmanager
def progress_bar(label: str) -> Iterator[Callable[[int, int], None]]:
    """Shows a bar on stderr during the block. Yields a function that takes the amount that is done, and the total."""
    with click.progressbar(length=1, label=label, file=sys.stderr) as bar:

        def show(done: int, total: int) -> None:
            bar.length = total
            bar.update(done - bar.pos)

        yield show


@contextmanager
def escaping_errors() -> Iterator[None]:
    """Escapes the errors and warnings of a command. Other libraries repeat foreign text in theirs too."""
    with warnings.catch_warnings():
        warnings.showwarning = lambda message, *_, **__: echo(f"warning: {message}", err=True)
        try:
            yield
        except click.UsageError as failure:
            raise click.UsageError(printable(failure.format_message()), failure.ctx) from failure
        except click.ClickException as failure:
            raise click.ClickException(printable(failure.message)) from failure
        except click.exceptions.Exit, click.Abort, OSError, MemoryError:  # click and exit_codes.py handle these
            raise
        except Exception as bug:
            print_traceback(bug)
            raise click.ClickException(printable(str(bug) or type(bug).__name__)) from bug

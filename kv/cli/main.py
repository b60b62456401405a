"""`raft-kv`, the same as `python -m raft_actors.kv`: manages a store and its members from a shell.

Data goes to stdout, and messages go to stderr. The exit code is nonzero after a failure or without a quorum.

This file has the root command, and command_list.py lists the others.
"""

from __future__ import annotations

import logging
import os
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Any

import click

from raft_actors._version import __version__
from raft_actors.analysis.exit_codes import Questions
from raft_actors.errors import RaftActorsError
from raft_actors.kv.cli.command_list import SECTIONS, ListedCommands
from raft_actors.kv.cli.options import Common, first_line, global_options
from raft_actors.kv.errors import PickleForbidden
from raft_actors.network.names import shell_command, with_group


def _ray_errors() -> tuple[type[Exception], ...]:
    """Returns the base class of Ray's errors. A command that has not imported Ray cannot raise one."""
    exceptions = sys.modules.get("ray.exceptions")
    return () if exceptions is None else (exceptions.RayError,)


def _name(context: click.Context) -> str:
    return Common(**context.ensure_object(dict)).name


class _Commands(click.Group):
    """Prints errors of the store and of Ray as a message without a traceback. Other exceptions keep their traceback."""

    def invoke(self, ctx: click.Context) -> Any:
        try:
            return super().invoke(ctx)
        except PickleForbidden as rejection:
            sentence = (
                "The value is a pickled Python object, and unpickling can run arbitrary code. Pass --allow-pickle if "
                "you trust the program that wrote the value."
            )
            raise click.ClickException(sentence) from rejection
        except RaftActorsError as rejection:
            raise click.ClickException(with_group(str(rejection), _name(ctx))) from rejection
        except _ray_errors() as failure:
            raise click.ClickException(
                f"A call to Ray failed: {first_line(failure)}. Run {shell_command(_name(ctx), 'doctor')} to check the "
                "cluster."
            ) from failure


class _Program(Questions, _Commands):
    """The root command. `Questions` sets the exit code after `_Commands` has turned a failure into a message."""

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        width = max(map(len, self.commands))  # aligns the summaries across all sections
        for title, rows in SECTIONS.items():
            with formatter.section(title):
                formatter.write_dl([(name.ljust(width), summary) for name, _, summary in rows])


@click.group(
    cls=_Program,
    commands=ListedCommands(),
    context_settings={"help_option_names": ["-h", "--help"], "show_default": True},
)
@click.version_option(__version__, prog_name="raft-kv")
@global_options
def cli() -> None:
    """Run and use a replicated key-value store on a Ray cluster.

    Start Ray with `ray start --head`, then a store with `raft-kv start`. Run `raft-kv COMMAND --help` for details on a
    command. --address, --name, --timeout and --format may be given before or after the command.
    """


class _StderrHandler(logging.Handler):
    """Looks up `sys.stderr` for each record. A progress line replaces that stream, to print messages above itself."""

    def emit(self, record: logging.LogRecord) -> None:
        with suppress(OSError):
            print(self.format(record), file=sys.stderr, flush=True)


@contextmanager
def exiting_promptly() -> Iterator[None]:
    """Wraps the program. If it exits while still connected, skips Ray's exit handler, which would wait for the head."""
    try:
        yield
    except SystemExit as end:
        ray = sys.modules.get("ray")
        if ray is None or not ray.is_initialized():
            raise
        for stream in filter(None, (sys.stdout, sys.stderr)):
            with suppress(OSError):
                stream.flush()
        os._exit(end.code if isinstance(end.code, int) else 1)


def main() -> None:
    # The library's log messages go to stderr: for example, whether a group was created or resumed.
    logger = logging.getLogger("raft_actors")
    logger.addHandler(_StderrHandler())
    logger.setLevel(logging.INFO)
    for member_logger in ("raft_actors.peer", "raft_actors.application"):  # simulated members run in this process
        logging.getLogger(member_logger).setLevel(logging.WARNING)
    with exiting_promptly():
        cli(prog_name="raft-kv")

"""The `raft-kv` commands on the operations pages use only commands and options that exist. Nothing is run."""

from __future__ import annotations

import re
import shlex
from pathlib import Path

import click
import pytest

from raft_actors.kv.cli.main import cli
from tests.support.repository.blocks import DOCS, DURABLE_PAGE, blocks

PAGES = [*sorted(DOCS.glob("operations/*.md")), DURABLE_PAGE]


def parse(words: list[str]) -> None:
    """Raises `click.UsageError` for an unknown command or option, and runs nothing."""
    command: click.Command = cli
    while isinstance(command, click.Group):
        _, words, _ = command.make_parser(click.Context(command)).parse_args(words)
        command, words = command.commands[words[0]], words[1:]
    command.make_context("raft-kv", words)


@pytest.mark.parametrize("page", PAGES, ids=lambda page: page.name)
def test_the_commands_parse(page: Path) -> None:
    for line in re.findall(r"^ *raft-kv ([^<>\n]*)", blocks(page, "sh"), re.MULTILINE):
        if "load" not in (words := shlex.split(line, comments=True)):  # `load` wants its file to exist
            parse(words)


def test_an_unknown_option_is_found() -> None:
    with pytest.raises(click.UsageError):
        parse(["--name", "prod", "member", "replace", "2", "--machine", "a"])

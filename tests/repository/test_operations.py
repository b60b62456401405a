"""The operations pages keep their shape, and their `raft-kv` commands parse.

Never:  what the commands do (tests/integration/cluster).
"""

from __future__ import annotations

import re
import shlex
from pathlib import Path

import click
import pytest

from raft_actors.kv.cli.main import cli
from tests.support.repository.blocks import DOCS, blocks

OPERATIONS = DOCS / "operations"
PAGES = sorted(OPERATIONS.glob("*.md"))
TASKS = ("replace-a-member", "restore-to-a-point-in-time", "restore-drill", "recover-from-a-lost-majority", "upgrade")


def parse(words: list[str]) -> None:
    """Raises `click.UsageError` for an unknown command or option, and runs nothing."""
    command: click.Command = cli
    while isinstance(command, click.Group):
        _, words, _ = command.make_parser(click.Context(command)).parse_args(words)
        command, words = command.commands[words[0]], words[1:]
    command.make_context("raft-kv", words)


@pytest.mark.parametrize("page", PAGES, ids=lambda page: page.name)
def test_the_commands_parse(page: Path) -> None:
    for line in re.findall(r"^raft-kv ([^<>\n]*)", blocks(page, "sh"), re.MULTILINE):
        if "load" not in (words := shlex.split(line, comments=True)):  # `load` wants its file to exist
            parse(words)


def test_an_unknown_option_is_found() -> None:
    with pytest.raises(click.UsageError):
        parse(["--name", "prod", "member", "replace", "2", "--machine", "a"])


@pytest.mark.parametrize("task", TASKS)
def test_a_task_has_numbered_steps_with_their_output(task: str) -> None:
    page = OPERATIONS / f"{task}.md"
    numbers = [int(number) for number in re.findall(r"^## (\d+)\. ", page.read_text(), re.MULTILINE)]
    assert numbers == list(range(1, len(numbers) + 1))
    assert len(numbers) >= 3
    assert blocks(page, "text")


def test_the_index_links_to_every_page() -> None:
    index = (OPERATIONS / "index.md").read_text()
    assert [page.name for page in PAGES if f"]({page.name})" not in index] == ["index.md"]

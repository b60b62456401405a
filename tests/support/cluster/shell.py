"""Runs `raft-kv` commands inside the test's process, and returns their output."""

from __future__ import annotations

import json
from typing import Any

from click.testing import CliRunner, Result

from raft_actors.kv.cli.main import cli


class Shell:
    """`raft-kv --name NAME ...` in this process, on its connection to Ray."""

    def __init__(self, name: str) -> None:
        self.name = name

    def run(self, *words: str, stdin: str | None = None) -> Result:
        result = CliRunner().invoke(cli, ["--name", self.name, *words], input=stdin, prog_name="raft-kv")
        assert result.exception is None or isinstance(result.exception, SystemExit), result.exception
        return result

    def out(self, *words: str, stdin: str | None = None) -> str:
        """Asserts that the command succeeds, and returns its stdout."""
        result = self.run(*words, stdin=stdin)
        assert result.exit_code == 0, result.output
        return result.stdout.removesuffix("\n")

    def rows(self, *words: str) -> Any:
        return json.loads(self.out(*words, "--format", "json"))

    def fails(self, *words: str, stdin: str | None = None, code: int = 1) -> str:
        """Asserts that the command fails with an empty stdout, and returns its stderr."""
        result = self.run(*words, stdin=stdin)
        assert (result.exit_code, result.stdout) == (code, ""), result.output
        return result.stderr

"""Runs `raft-kv` in this process, and makes dumps of a store in memory."""

from __future__ import annotations

import io
import json
import shlex

from click.testing import CliRunner, Result

from raft_actors.kv.cli.main import cli


class Pipe(io.BytesIO):
    def seekable(self) -> bool:
        return False


def run(command: str, stdin: str = "", stream: type[io.BytesIO] = Pipe) -> Result:
    return CliRunner().invoke(cli, shlex.split(command), input=stream(stdin.encode()), catch_exceptions=False)


def scan() -> str:
    return run("scan --format json").stdout


def json_lines() -> str:
    return "".join(f"{json.dumps(row)}\n" for row in json.loads(scan()))


def dump(lines: str | None = None) -> str:
    return '{"raft-kv dump": 2}\n' + (lines or json_lines()) + '{"raft-kv dump": "end"}\n'

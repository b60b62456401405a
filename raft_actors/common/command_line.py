"""The types of the times and local paths that `raft-kv` and `raft-analysis` take."""

from __future__ import annotations

from typing import Any, Final

import click

from raft_actors.common.checks import Check, reject_uri


class Seconds(click.types.FloatParamType):
    """A time in a range of checks.py, such as `Seconds(DURATION)`. Click's own `FloatRange` accepts "nan"."""

    def __init__(self, check: Check) -> None:
        self._check = check

    def get_metavar(self, param: click.Parameter, ctx: click.Context) -> str:
        return "SECONDS"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> float:
        number: float = super().convert(value, param, ctx)
        try:
            self._check(param.opts[0] if param else "the number", number)
        except ValueError as rejection:
            raise click.UsageError(str(rejection), ctx) from None
        return number


class LocalPath(click.Path):
    """A path on a file system. A URI is rejected, because later messages would repeat its password."""

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        try:
            reject_uri(param.opts[0] if param else "the path", value)
        except ValueError as rejection:
            raise click.UsageError(str(rejection), ctx) from None
        return super().convert(value, param, ctx)


FOLDER: Final = LocalPath(readable=False)
"""A folder that may be on other machines, or may not exist yet. So nothing is checked on this machine."""
FOLDER.name = "DIR"  # for the help

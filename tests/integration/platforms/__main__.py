"""Installs and tries the package on each platform of rows.py, and reports which were skipped and why."""

from __future__ import annotations

import sys
import time

import click

from tests.integration.platforms.rows import ROWS, Failed, Skipped, new_home, play


@click.command()
@click.argument("names", nargs=-1, type=click.Choice([row.name for row in ROWS]))
def main(names: tuple[str, ...]) -> None:
    """Try the named platforms, or all that this machine can make. A platform that is named may not be skipped."""
    verdicts: dict[str, str] = {}
    for row in (row for row in ROWS if not names or row.name in names):
        click.echo(f"{row.name}: installing ...")
        began_s = time.monotonic()
        try:
            with new_home() as home:
                play(row, home)
            verdicts[row.name] = f"passed in {time.monotonic() - began_s:.0f} s"
        except Skipped as lack:
            verdicts[row.name] = f"{'FAILED' if names else 'skipped'}: {lack}"
        except Failed as failure:
            click.echo(failure)
            verdicts[row.name] = "FAILED"
    for name, verdict in verdicts.items():
        click.echo(f"{name:20} {verdict}")
    kinds = {verdict.split()[0].rstrip(":") for verdict in verdicts.values()}
    sys.exit("FAILED" in kinds or "passed" not in kinds)


main()

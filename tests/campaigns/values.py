"""Fuzzes the encoding of values against another commit: `python -m tests.campaigns.values --base COMMIT`.

Both checkouts run tests/support/kv/random_values.py as a script. Each encodes the same random values, decodes the
bytes, and then decodes cut and changed copies of them. The bytes, the results and the errors must all be equal.
"""

from __future__ import annotations

import os
import subprocess
import sys
from collections import Counter
from contextlib import ExitStack
from pathlib import Path

import click

from tests.support.checkouts import compared_trees
from tests.support.kv import random_values


@click.command(help=__doc__)
@click.option("--base", required=True, metavar="COMMIT", help="A commit, or a folder with a checkout.")
@click.option("--count", default=20_000, show_default=True, type=click.IntRange(1), help="Random values.")
def main(base: str, count: int) -> None:
    tally: Counter[str] = Counter()
    with compared_trees(base) as trees, ExitStack() as stack:
        scripts = [
            stack.enter_context(
                subprocess.Popen(
                    [sys.executable, "-P", random_values.__file__, str(tree), str(count)],
                    env={**os.environ, "PYTHONPATH": str(tree)},
                    stdout=subprocess.PIPE,
                    text=True,
                )
            )
            for tree in map(Path.resolve, trees.values())
        ]
        for theirs, ours in zip(*(script.stdout or () for script in scripts), strict=True):
            seed, _, label = ours.strip().split(maxsplit=2)
            if ours != theirs:
                raise click.ClickException(f"The value of seed {seed} differs.\nbase: {theirs}here: {ours}")
            tally[label] += 1
    if any(script.returncode for script in scripts):
        raise click.ClickException("A script has failed.")
    click.echo("\n".join(f"{number:>10,} {label}" for label, number in sorted(tally.items())))
    click.echo(f"All {tally.total():,} outcomes of {count:,} values equal the base's.")


if __name__ == "__main__":
    main()

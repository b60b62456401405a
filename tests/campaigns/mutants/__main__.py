"""Inserts known bugs (mutants) into copies of the code, and checks that a simulation or campaign finds each."""

from __future__ import annotations

import argparse
import sys

from tests.campaigns.mutants.mutant import all_mutants, select
from tests.campaigns.mutants.runner import run_all
from tests.support.campaigns import Options


def main() -> int:
    """Returns 0 if every mutant was caught for its bug, 1 if not, and 2 for an unknown name."""
    parser = argparse.ArgumentParser(prog="python -m tests.campaigns.mutants", description=__doc__)
    commands = parser.add_subparsers(dest="command", required=True)
    commands.add_parser("list", help="every mutant, its class and its catcher")
    run = commands.add_parser("run", help="run mutants until they are caught")
    run.add_argument("names", nargs="*", metavar="NAME", help="a name or a pattern like 'f*' (default: all)")
    run.add_argument("--seeds", type=int, default=20_000, help="seeds to try for each mutant (default 20000)")
    run.add_argument("--seconds", type=float, default=900.0, help="time limit for each mutant (default 900)")
    Options.add_to(run)
    parsed = parser.parse_args()
    mutants = all_mutants()
    if parsed.command == "list":
        for mutant in mutants:
            print(f"{mutant.name}  [{mutant.bug}; {mutant.catcher}]  {mutant.broken}")
        return 0
    try:
        chosen = select(mutants, parsed.names)
    except LookupError as unknown:
        print(unknown.args[0], file=sys.stderr)
        return 2
    return run_all(chosen, seeds=parsed.seeds, seconds=parsed.seconds, options=Options.of(parsed)).exit_code


if __name__ == "__main__":
    sys.exit(main())

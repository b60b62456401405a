"""Drains and kills the worker nodes of a store under load, while Ray's autoscaler replaces them with empty ones.

The store must repair itself. Run as root: `python -m tests.campaigns.churn`.

With `--no-spare`, the autoscaler has `min_workers=0`, so every new worker comes because the keeper has asked for it.
That run also checks that the store's processes do not grow, and that the cluster shrinks to its head in the end.
"""

from __future__ import annotations

import argparse
import ast
import sys
from functools import partial
from typing import Any, Final

from tests.campaigns.churn.losses import DEFAULT_KINDS, DRAINS, KILLS, TARGETS
from tests.campaigns.churn.play import run_unit
from tests.support.campaigns import Campaign, Options
from tests.support.cluster.isolated_cluster import why_impossible

AROUND_S: Final = 3600.0
"""The time allowed for the cluster's start, the last loss, the checks and the shutdown."""
WITH_SPARE: Final = {"losses": 20, "churn": 0.0, "nodes": 3, "kind": DEFAULT_KINDS, "target": TARGETS}
NO_SPARE: Final = {"losses": 30, "churn": 90.0, "nodes": 2, "kind": ("drain", *KILLS), "target": ("any member",)}
"""No loss aims at the keeper, whose restart would hide a leak, or at the leader, which would take a person's act."""


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m tests.campaigns.churn", description=__doc__)
    parser.add_argument(
        "--no-spare", action="store_true", help="min_workers=0, 2 workers, an archive; 30 losses and 90 minutes"
    )
    parser.add_argument("--losses", type=int, help="at least this many; a pair of nodes is one loss (default 20)")
    parser.add_argument(
        "--churn", type=float, metavar="M", help="continue the losses for at least M minutes (default 0)"
    )
    parser.add_argument("--target", action="append", choices=TARGETS, help="only this target; may be repeated")
    parser.add_argument("--autoscaler", type=int, choices=(1, 2), default=2, help="its version (default 2)")
    parser.add_argument("--kind", action="append", choices=(*DRAINS, *KILLS), help="only this kind; may be repeated")
    parser.add_argument(
        "--option",
        action="append",
        type=store_option,
        default=[],
        metavar="NAME=VALUE",
        help="an argument of kv.start, such as replace_after_s=5; may be repeated (default: none)",
    )
    parser.add_argument("--nodes", type=int, help="worker nodes at the start (default 3)")
    parser.add_argument("--containers", action="store_true", help="every node's disk ends with its container")
    parser.add_argument("--whole-within-s", type=float, help="the wait after each loss (default 180)")
    parser.add_argument("--seed", type=int, default=1)
    Options.add_to(parser)
    options = parser.parse_args()
    if options.minutes is not None:
        parser.error("--minutes has no effect on a single run: give its length with --churn")
    for name, default in (NO_SPARE if options.no_spare else WITH_SPARE).items():
        if getattr(options, name) is None:
            setattr(options, name, default)
    # Without a spare node, a repair includes a node's launch, which the autoscaler may have to repeat.
    options.whole_within_s = options.whole_within_s or (360.0 if options.no_spare else 180.0)
    if options.losses < 1 or options.nodes < 2:
        parser.error("a run needs at least 1 loss and 2 worker nodes")
    return options


def store_option(text: str) -> tuple[str, Any]:
    """Parses NAME=VALUE. A value that is not a Python literal is a string."""
    name, value = text.split("=", 1)
    try:
        return name, ast.literal_eval(value)
    except ValueError, SyntaxError:
        return name, value


def parameters(options: argparse.Namespace) -> dict[str, Any]:
    return {
        **{
            name: getattr(options, name) for name in ("losses", "nodes", "no_spare", "autoscaler", "containers", "seed")
        },
        "minutes": options.churn,
        "targets": ", ".join(options.target),
        "kinds": " ".join(options.kind),
        "options": " ".join(f"{name}={value}" for name, value in options.option),
    }


def main() -> int:
    """0: nothing was found; 1: something was; 2: the cluster cannot run here; 130: interrupted."""
    options = parse_arguments()
    if problem := why_impossible():
        print(f"the cluster cannot run here: {problem}", file=sys.stderr)
        return 2
    campaign = Campaign(
        "churn",
        units=1,
        noun="losses",
        run_unit=partial(run_unit, options=options),
        parameters=parameters(options),
        unit_deadline_s=60 * options.churn + 2 * options.losses * options.whole_within_s + AROUND_S,
        options=Options.of(options),
    )
    return campaign.run().exit_code


if __name__ == "__main__":
    sys.exit(main())

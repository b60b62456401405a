"""Episodes for `analysis.explain`: a few seconds of puts under one fault, whose cause is known."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import suppress
from random import Random
from typing import Any, Final, NamedTuple

import pandas as pd

from raft_actors import analysis, kv, simulate

DELAY_MS: Final = 60
DELAY: Final = (DELAY_MS, DELAY_MS)
PUTS_PER_S: Final = 25
"""Of each client."""
NONE: Final = "none"


class Injection(NamedTuple):
    """A fault, and the causes that are right for it."""

    inject: Callable[[Any, int], object]
    """Takes the injector and the number of members."""
    causes: tuple[str, ...]
    is_delay: bool = False


INJECTIONS: Final = {
    NONE: Injection(lambda f, n: None, ()),
    "lost requests": Injection(lambda f, n: f.drop(request=0.15, method="submit"), ("lost calls",)),
    "lost replies": Injection(lambda f, n: f.drop(reply=0.15, method="submit"), ("lost calls",)),
    "late requests": Injection(lambda f, n: f.delay(DELAY, method="submit", part="request"), ("client network",), True),
    "late replies": Injection(lambda f, n: f.delay(DELAY, method="submit", part="reply"), ("client network",), True),
    "lost appends": Injection(lambda f, n: f.drop(request=0.2, method="append_entries"), ("delayed appends",)),
    "distant followers": Injection(
        lambda f, n: f.delay(DELAY, method="append_entries", part="request"), ("member network",), True
    ),
    "slow disks": Injection(lambda f, n: [f.slow_disk(member, DELAY_MS) for member in range(n)], ("disk",), True),
    "isolated leader": Injection(lambda f, n: f.isolate("leader"), ("no leader", "finding leader")),
}


def put_for(
    name: str,
    stores: Sequence[kv.Client],
    seconds: float,
    rng: Random,
    now_s: Callable[[], float],
    sleep: Callable[[float], object],
) -> None:
    """One caller waits for each put. Several clients put at random times, and do not wait."""
    end_s, futures = now_s() + seconds, []
    while now_s() < end_s:
        sleep(rng.expovariate(PUTS_PER_S * len(stores)))
        key = f"{name}/{rng.randrange(1000)}"
        if len(stores) > 1:
            futures.append(rng.choice(stores).submit_put(key, 1))
        else:
            with suppress(kv.OperationError):  # it has its row, and counts as wrong
                stores[0].put(key, 1)
    for future in futures:
        future.exception()


def simulated_episode(
    name: str, *, members: int = 3, clients: int = 1, seed: int = 0, seconds: float = 3
) -> analysis.Run:
    with simulate(members, seed=seed) as sim:
        stores = [sim.connect() for _ in range(clients)]
        for store in stores:
            store.put("warm", 0)
        INJECTIONS[name].inject(sim.faults, members)
        put_for(name, stores, seconds, Random(seed), lambda: sim.now_s, sim.sleep)
    return sim.run


def labelled(run: analysis.Run) -> pd.DataFrame:
    """Returns the parts of the episodes' puts, with what was `injected`, and whether the cause `is_right`."""
    parts = analysis.explain(run).assign(injected=run.ops["key"].astype(str).str.split("/").str[0])
    parts = parts[parts["injected"] != "warm"]
    pairs = zip(parts["injected"], parts["cause"], strict=True)
    return parts.assign(is_right=[cause in INJECTIONS[name].causes for name, cause in pairs])

"""A durable class that holds any value, and a class whose pickle loses its contents."""

from __future__ import annotations

from typing import Any

from raft_actors import kv


def box(**settings: Any) -> Any:
    """Starts an object with these arguments of `kv.durable`. A `place` is "entry", or the name of an attribute."""

    @kv.durable(**settings)
    class Box:
        def __init__(self) -> None:
            self.table = kv.Table[str, Any]()

        def keep(self, value: Any, place: str = "attribute") -> None:
            (self.table if place == "entry" else vars(self))[place] = value

        def kept(self, place: str = "attribute") -> Any:
            return (self.table if place == "entry" else vars(self))[place]

        def run(self, function: Any) -> Any:
            return function(self)

    return Box()


class Sketch:
    def __init__(self, counts: Any) -> None:
        self.counts = counts

    def __getstate__(self) -> dict[str, Any]:
        return {"counts": []}

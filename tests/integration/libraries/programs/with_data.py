"""Uses the store in a function and in a class that Ray Data's `map` calls. Run by test_libraries.py."""

from typing import Any

import ray
import stores


def in_function(_: dict[str, Any]) -> dict[str, Any]:
    return {"found": stores.use("data-function")}


class InClass:
    def __call__(self, _: dict[str, Any]) -> dict[str, Any]:
        return {"found": stores.use("data-class")}


ray.init()
assert ray.data.range(1).map(in_function).take_all() == [{"found": 13}]
assert ray.data.range(1).map(InClass, concurrency=1).take_all() == [{"found": 10}]

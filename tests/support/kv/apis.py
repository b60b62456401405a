"""One test for both the blocking calls and those of `store.aio`."""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import Callable
from typing import Any

from raft_actors import kv


class Api:
    """Makes calls from a plain function. Those of `aio` run on one event loop, which stands still between them."""

    def __init__(self, store: kv.Client, *, is_aio: bool) -> None:
        self.store: Any = store.aio if is_aio else store
        self._runner = asyncio.Runner() if is_aio else None

    def run(self, call: Callable[..., Any], *arguments: Any, **options: Any) -> Any:
        async def main() -> Any:
            result = call(*arguments, **options)
            return await result if inspect.isawaitable(result) else result

        return call(*arguments, **options) if self._runner is None else self._runner.run(main())

    def next(self, items: Any) -> Any:
        return self.run(next if self._runner is None else anext, items)

    def close(self) -> None:
        if self._runner is not None:
            self._runner.close()

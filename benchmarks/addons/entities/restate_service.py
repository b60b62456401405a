"""Restate's service process with a counter as a virtual object: `python -m ...restate_service PORT`.

This module imports neither Ray nor the store, whose objects would slow the service's garbage collector.
"""

from __future__ import annotations

import logging
import sys
from typing import Final

import restate
import uvloop

COUNTER: Final = restate.VirtualObject("Counter")


@COUNTER.handler()
async def call(context: restate.ObjectContext) -> int:
    count = (await context.get("count") or 0) + 1
    context.set("count", count)
    return count


if __name__ == "__main__":
    logging.disable(logging.INFO)  # the SDK's web server would log every call
    uvloop.run(restate.serve(restate.app([COUNTER]), host="127.0.0.1", port=int(sys.argv[1])))

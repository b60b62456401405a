"""Accepts, until release 3.0, the arguments of release 1.1 that are now fields of `ArchiveConfig` and `RestoreConfig`.

For example, `start(retain_s=60)` warns, and calls `start(archive=ArchiveConfig(retain_s=60))`.
"""

from __future__ import annotations

import functools
import warnings
from collections.abc import Callable, Collection
from typing import Any, ParamSpec, TypeVar

from raft_actors.cluster.caller.start_configs import CONFIGS, FIELD_OF_OPTION, to_configs

P = ParamSpec("P")
R = TypeVar("R")


def accepts_old_arguments(names: Collection[str] = FIELD_OF_OPTION) -> Callable[[Callable[P, R]], Callable[P, R]]:
    """Returns a decorator for a function that had these parameters. Its signature shows only the new ones."""

    def decorate(function: Callable[..., R]) -> Callable[..., R]:
        package = "kv" if function.__module__.startswith("raft_actors.kv") else "raft_actors"

        @functools.wraps(function)
        def translating(*args: Any, **arguments: Any) -> R:
            for parameter, config in CONFIGS.items():
                old = [name for name in arguments if name in names and FIELD_OF_OPTION[name][0] == parameter]
                if not old:
                    continue
                # The values are left out, because a mistaken `storage_options` may hold a secret.
                old_spelling = ", ".join(f"{name}=..." for name in old)
                fields = ", ".join(f"{FIELD_OF_OPTION[name][1]}=..." for name in old)
                advice = f"pass {parameter}={package}.{config.__name__}({fields})"
                if arguments.get(parameter) is not None:
                    raise TypeError(f"{function.__name__}() got both {parameter}=... and {old_spelling}: only {advice}")
                warnings.warn(
                    f"{function.__name__}({old_spelling}) is deprecated, and will be removed in 3.0: {advice}",
                    DeprecationWarning,
                    stacklevel=2,
                )
                arguments |= to_configs(**{name: arguments.pop(name) for name in old})
            return function(*args, **arguments)

        return translating

    return decorate

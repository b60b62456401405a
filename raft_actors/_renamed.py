"""Translates the names in a stored pickle, if a later release has moved the function or class that a name means.

For example, release 1.0.0 pickled a `kv.Table` as a call of `pickling._table`, which is now `stored_names.load_table`.
Releases up to 3.2 wrote such names, and a user's own pickler still does. No row is ever removed, because stored
data stays readable. The store calls `current_name`, and `OldModules` serves a user's own `pickle.load`.
"""

import importlib.util
from contextlib import suppress
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Final

_KV: Final = "raft_actors.kv."
_DURABLE: Final = "raft_actors.kv.durable_actors."
_STORED_NAMES: Final = {
    (_DURABLE + "pickling", "_the_actor"): "load_actor",
    (_DURABLE + "pickling", "_table"): "load_table",
    (_DURABLE + "pickling", "_reference"): "load_reference",
    (_DURABLE + "pickling", "_handle"): "load_handle",
    (_DURABLE + "primitives", "_blank"): "new_primitive",
}
"""The functions that are in the stored_names.py of durable actors: the new name for the old module and name."""
_MOVED: Final = {
    (_DURABLE + "wrappers", "target_of"): _DURABLE + "calls.methods",
    ("raft_actors.cluster.caller.group", "MemberStatus"): "raft_actors.cluster.caller.status",
    **{(_KV + "admin", name): _KV + "lifecycle" for name in ("Status", "membership", "shutdown", "start", "status")},
    **{(_DURABLE + "errors", name): _KV + "errors" for name in ("ActorReplaced", "Interrupted")},
}
"""The new module of each name that has left its old module on its own."""
_RENAMED: Final = {("raft_actors.errors", "UnknownGroup"): "UnknownStore"}
"""The names that have changed within their module."""
_PICKLING: Final = ("class_builder", "classes", "library_types", "pickles", "stored_names", "subclasses", "type_rules")
_MODULES: Final = {
    _KV + "archives": _KV + "admin.archives",
    _KV + "backup": _KV + "admin.backup",
    # `kv.durable` wraps a class's methods with code from these modules, so a pickle of the class itself names them.
    _DURABLE + "instance": _DURABLE + "calls.instance",
    _DURABLE + "nested": _DURABLE + "calls.nested",
    _DURABLE + "wrappers": _DURABLE + "wrapping.wrappers",
    _DURABLE + "calls.wrappers": _DURABLE + "wrapping.wrappers",
    _DURABLE + "calls.ray_methods": _DURABLE + "wrapping.ray_methods",
    _DURABLE + "hosts.creation": _DURABLE + "process.creation",
    _DURABLE + "confirmation": _DURABLE + "write_behind.confirmation",
    **{_DURABLE + name: f"{_DURABLE}admin.{name}" for name in ("copying", "inspection", "listing")},
    **{f"{_KV}protocol.{name}": f"{_KV}pickling.{name}" for name in _PICKLING},
    **{f"{_DURABLE}entities.{name}": f"{_DURABLE}entities.caller.{name}" for name in ("deployment", "handles")},
    _DURABLE + "waiting": _DURABLE + "scheduling.waiting",
    _KV + "testing.survival.failure": _DURABLE + "survival.failure",
    "raft_actors.cluster.caller.recovery": "raft_actors.cluster.caller.disaster_recovery",
    "raft_actors.cpython": "raft_actors.kv.cpython",
    # `raft_actors.faults` exports classes of these modules, and a user may have stored their objects.
    "raft_actors.network.fault_plan": "raft_actors.faults.model.plan",
    "raft_actors.network.fault_rules": "raft_actors.faults.model.rules",
    "raft_actors.network.transit": "raft_actors.faults.model.transit",
}
"""The modules that have moved as a whole."""
_PREFIXES: Final = {
    _KV + "durable_actors": "raft_actors.addons.durable_actors",
    "raft_actors.application": "raft_actors.server",
    **{f"raft_actors.{name}.": f"raft_actors.addons.{name}." for name in ("optuna", "serve")},
}
"""The folders that have moved as a whole, after the moves above."""


def current_module(module: str) -> str:
    module = _MODULES.get(module, module)
    return next((module.replace(old, new, 1) for old, new in _PREFIXES.items() if module.startswith(old)), module)


def current_name(module: str, name: str) -> tuple[str, str]:
    """Returns the module and the name under which this release has the function or class."""
    if (module, name) in _STORED_NAMES:
        module, name = _DURABLE + "stored_names", _STORED_NAMES[module, name]
    return current_module(_MOVED.get((module, name), module)), _RENAMED.get((module, name), name)


class OldModules:
    """Imports a moved module as an empty package that forwards its names. This finder is the last in `sys.meta_path`,
    so Python asks it only for modules that do not exist."""

    def find_spec(self, name: str, *_: object) -> ModuleSpec | None:
        with suppress(ModuleNotFoundError):  # Python must report the name that was asked for, as `help` expects
            if (new := current_module(name)) != name and importlib.util.find_spec(new):
                return ModuleSpec(name, self, is_package=True)  # type: ignore[arg-type]
        return None

    def create_module(self, _: ModuleSpec) -> None:
        """Asks for an ordinary module."""

    def exec_module(self, old: ModuleType) -> None:
        def forward(attribute: str) -> object:
            module, name = current_name(old.__name__, attribute)
            return getattr(importlib.import_module(module), name)

        importlib.import_module(current_module(old.__name__))  # so that `forward` raises only `AttributeError`
        vars(old)["__getattr__"] = forward

"""The architecture as data, and one function per rule: sources in, complaints out. No complaint, no fault.

Here:   the layers, the rim, the bans, each with what to do instead.
Never:  files (sources.py); which tree is checked (test_architecture.py checks ours, test_rules.py planted ones).
"""

from __future__ import annotations

import ast
import re
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from fnmatch import fnmatchcase
from graphlib import CycleError, TopologicalSorter

from tests.support.repository.sources import Source, Sources, module_name

# -- who may import whom ---------------------------------------------------------------------------------------------

LAYERS: tuple[tuple[str, ...], ...] = (
    ("raft_actors._exports", "raft_actors._version"),
    ("raft_actors.core.*",),
    (
        "raft_actors.clock",
        "raft_actors.errors",
        "raft_actors.exit_codes",
        "raft_actors.failures",
        "raft_actors.process",
        "raft_actors.retry",
        "raft_actors.system",
    ),
    ("raft_actors.protocol.*",),
    ("raft_actors.config", "raft_actors.network.*"),
    ("raft_actors.storage.*", "raft_actors.recording.*", "raft_actors.archive.*"),
    ("raft_actors.peer.*", "raft_actors.application.*", "raft_actors.client.*"),
    ("raft_actors.relay.*",),
    ("raft_actors.cluster.*",),
    ("raft_actors.cluster.restore.*",),
    ("raft_actors.cluster.keeper.*",),
    ("raft_actors.cluster.caller.*",),
    ("raft_actors.faults.*",),
    ("raft_actors",),
    ("raft_actors.kv.errors", "raft_actors.kv.config"),
    ("raft_actors.kv.protocol.*",),
    ("raft_actors.kv.calls",),
    ("raft_actors.kv.server.*", "raft_actors.kv.recipes.*"),
    ("raft_actors.kv.stand_ins",),
    (
        "raft_actors.kv.client",
        "raft_actors.kv.discovery",
        "raft_actors.kv.admin",
        "raft_actors.kv.backup",
        "raft_actors.kv.archives",
    ),
    ("raft_actors.kv.durable_actors.*",),
    ("raft_actors.kv",),
    ("raft_actors.serve.*", "raft_actors.optuna.*", "raft_actors.kv.testing.*", "raft_actors.kv.pytest_plugin"),
    ("raft_actors.analysis.*",),
    ("raft_actors.kv.cli.*", "raft_actors.kv.__main__"),
)
"""Bottom to top: folders, and the files that lie at the top of a package. A module is in the layer that names it, else
in the one with the longest pattern for it; `a.b.*` is for the package `a.b` too. The public face of a package stands
above its modules: they must not import through it."""

APART: tuple[tuple[str, ...], ...] = (
    ("raft_actors.peer.*", "raft_actors.application.*", "raft_actors.client.*"),
    ("raft_actors.kv.server.*", "raft_actors.kv.recipes.*"),
    ("raft_actors.analysis.stats.*", "raft_actors.analysis.checker.*"),
)
"""Folders that import nothing from each other: they run in different processes, or answer different questions."""

RAY_AT_THE_RIM = (
    "raft_actors/network/object_store.py",
    "raft_actors/network/actors.py",
    "raft_actors/network/ray_internals.py",
    "raft_actors/peer/transport.py",
    "raft_actors/peer/actor.py",
    "raft_actors/application/actor.py",
    "raft_actors/application/peer_link.py",
    "raft_actors/application/snapshot_transfer.py",
    "raft_actors/client/*",
    "raft_actors/relay/actor.py",
    "raft_actors/cluster/*",
    "raft_actors/network/faulty_wire.py",
    "raft_actors/faults/node_agent.py",
    "raft_actors/faults/process_faults.py",
    "raft_actors/faults/injector.py",
    "raft_actors/faults/control.py",
    "kv/recipes/queue_errors.py",
    "kv/server/actor.py",
    "kv/client.py",
    "kv/admin.py",
    "kv/durable_actors/hosts/libraries.py",
    "kv/durable_actors/hosts/ray_host.py",
    "kv/testing/on_ray.py",
    "kv/cli/*",
    "raft_actors/serve/adapter.py",
)

SHELLS = (
    "raft_actors/application/client_listener.py",
    "raft_actors/application/peer_link.py",
    "raft_actors/application/reads.py",
    "raft_actors/application/relayed_calls.py",
)
"""Beside the rim to Ray: what lives on the application's event loop."""

KEEPERS_DECISIONS = tuple(
    f"raft_actors/cluster/keeper/{name}.py"
    for name in ("actions", "admission", "machine", "observations", "plan", "state")
)
"""The keeper's state machine. These files are not at the rim, although the rest of their folder is."""

PURE = (
    *KEEPERS_DECISIONS,
    "raft_actors/core/*",
    "raft_actors/protocol/*",
    "raft_actors/network/fault_*.py",
    "raft_actors/network/transit.py",
    "raft_actors/network/slots.py",
    "raft_actors/network/pending.py",
    "raft_actors/faults/fault_log.py",
    "raft_actors/application/*",
    "kv/server/*",
    "kv/protocol/commands.py",
    "kv/protocol/leases.py",
    "kv/protocol/queues.py",
    "kv/protocol/watch.py",
)
"""Files that decide. What is at the rim is none of them, whatever its folder."""

CORE = ("raft_actors/core/*", "raft_actors/network/fault_rules.py", "raft_actors/network/fault_plan.py")

STDLIB_FOR_CORE = frozenset(
    {"__future__", "bisect", "collections", "dataclasses", "enum", "functools", "heapq", "itertools", "typing"}
)
"""What the core needs of the standard library."""

NAMED_BY_THE_PLAN = ("random.*", "raft_actors.network.fault_rules.*")
"""What the fault plan may import beside that: the type of the random generator that it is handed, and its rules."""

ANALYSIS_READS = (
    "raft_actors._exports",
    "raft_actors._version",
    "raft_actors.errors",
    "raft_actors.exit_codes",
    "raft_actors.recording.*",
    "raft_actors.analysis.*",
)


def matches(name: str, patterns: tuple[str, ...]) -> bool:
    """Whether a path or module matches one of the patterns; `a.b.*` matches `a.b` too."""
    return any(fnmatchcase(name, pattern) or name == pattern.removesuffix(".*") for pattern in patterns)


def is_at_the_rim(path: str) -> bool:
    """Whether the file may import Ray."""
    return matches(path, RAY_AT_THE_RIM) and path not in KEEPERS_DECISIONS


def is_pure(path: str) -> bool:
    """Whether the file must do without clock, random numbers and threads."""
    return matches(path, PURE) and not is_at_the_rim(path) and not matches(path, SHELLS)


def height(module: str) -> int | None:
    """How far up the module's layer is; None when it has none."""
    found = [
        (pattern == module, len(pattern), position)
        for position, layer in enumerate(LAYERS)
        for pattern in layer
        if matches(module, (pattern,))
    ]
    return max(found)[2] if found else None


def outside_of_core(sources: Sources) -> Iterator[str]:
    """The core and the fault model import a little of the standard library, and the core."""
    for file in sources.files:
        if matches(file.path, CORE):
            ours = ("raft_actors.core.*", *(NAMED_BY_THE_PLAN if file.path.endswith("/fault_plan.py") else ()))
            for found in file.imports:
                if not matches(found.name, ours) and found.name.split(".")[0] not in STDLIB_FOR_CORE:
                    yield f"{file.path}:{found.line}: the core may not import {found.name}; pass the value in an Event"


def upward_imports(sources: Sources) -> Iterator[str]:
    """Imports point down the layers, those for types too; a lazy facade names what it finds later."""
    for file in sources.files:
        own = height(file.module)
        if own is None:
            yield f"{file.path}: belongs to no layer; move it into one, or give it one in LAYERS"
            continue
        for found in file.imports:
            target = sources.target(found)
            if target.split(".")[0] != "raft_actors" or (found.for_types and file.is_lazy_facade):
                continue
            there = height(target)
            if there is None:
                yield f"{file.path}:{found.line}: {target} belongs to no layer"
            elif there > own:
                yield f"{file.path}:{found.line}: {target} is above {file.module}; move what both need further down"


def imports_across(sources: Sources) -> Iterator[str]:
    """Folders that stand apart share only what lies below them."""
    for file in sources.files:
        for folders in (each for each in APART if matches(file.module, each)):
            others = tuple(folder for folder in folders if not matches(file.module, (folder,)))
            for found in file.imports:
                if matches(target := sources.target(found), others):
                    yield f"{file.path}:{found.line}: {target} stands apart from it; move what both need further down"


def analysis_reads_more_than_rows(sources: Sources) -> Iterator[str]:
    """The analysis knows a run on disk, not the system that wrote it."""
    for file in sources.files:
        if file.path.startswith("analysis/"):
            for found in file.imports:
                target = sources.target(found)
                if target.split(".")[0] == "raft_actors" and not matches(target, ANALYSIS_READS):
                    yield f"{file.path}:{found.line}: the analysis may not know {target}; read it from the run"


def ray_off_the_rim(sources: Sources) -> Iterator[str]:
    """Ray is imported where processes meet, and nowhere else."""
    return _imported_outside(sources, "ray", is_at_the_rim, "only the rim may (RAY_AT_THE_RIM): pass it what it needs")


def pandas_outside_analysis(sources: Sources) -> Iterator[str]:
    """Members need no pandas: whoever has rows hands them out as rows."""
    return _imported_outside(
        sources, "pandas", lambda path: path.startswith("analysis/"), "hand out rows (a list of dicts)"
    )


def _imported_outside(sources: Sources, package: str, is_allowed: Callable[[str], bool], instead: str) -> Iterator[str]:
    for file in sources.files:
        if not is_allowed(file.path):
            for found in file.imports:
                if found.name.split(".")[0] == package:
                    yield f"{file.path}:{found.line}: may not import {package}; {instead}"


def hidden_imports(sources: Sources) -> Iterator[str]:
    """All imports stand at the top of their file, where a reader and the other rules see them; all are absolute."""
    for file in sources.files:
        for found in file.imports:
            if found.name.startswith("."):
                yield f"{file.path}:{found.line}: relative import {found.name}; write the whole name"
            if found.in_function is not None:
                yield f"{file.path}:{found.line}: {found.name} imported within {found.in_function}; move it to the top"


def import_cycles(sources: Sources) -> Iterator[str]:
    """No module needs, over others, itself; imports for types count, but for those of a lazy facade."""
    graph = {
        file.module: {
            target
            for found in file.imports
            if not (found.for_types and file.is_lazy_facade)
            if (target := sources.target(found)) in sources.modules
        }
        for file in sources.files
    }
    try:
        TopologicalSorter(graph).prepare()
    except CycleError as error:
        yield "import cycle: " + " <- ".join(error.args[1])


# -- what may not be used --------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True, kw_only=True)
class Ban:
    """Names that some files may not mention."""

    names: tuple[str, ...]
    instead: str
    pure_only: bool = False
    but: tuple[str, ...] = ()
    """Names that match and are allowed."""
    allowed_in: tuple[str, ...] = ()


BANS = (
    Ban(
        names=tuple(
            f"{module}.{name}" for module in ("pickle", "cloudpickle") for name in ("load", "loads", "Unpickler")
        ),
        instead="the writer of these bytes would run code here; use msgpack, or leave it to kv/protocol/values.py",
        allowed_in=("kv/protocol/pickles.py",),
    ),
    Ban(
        names=("time.*", "datetime.*.now", "datetime.*.utcnow", "datetime.*.today"),
        instead="time arrives in an event or from the Clock that is passed in",
        pure_only=True,
    ),
    Ban(
        names=("raft_actors.clock.monotonic_ms", "raft_actors.clock.MonotonicClock"),
        instead="time arrives in an event or from the Clock that is passed in",
        pure_only=True,
    ),
    Ban(
        names=("random.*", "secrets.*", "uuid.uuid*", "os.urandom"),
        but=("random.Random",),
        instead="the caller draws, or passes a random.Random in",
        pure_only=True,
    ),
    Ban(
        names=("random.*",),
        but=("random.Random", "random.SystemRandom"),
        instead="the global generator cannot be seeded for one test: pass a random.Random in",
    ),
    Ban(
        names=("threading.*", "asyncio.*", "concurrent.*", "socket.*", "subprocess.*", "multiprocessing.*"),
        instead="what decides knows no thread and no process; the shell around it does",
        pure_only=True,
    ),
    Ban(
        names=("print",),
        instead="use logging, or return it; only the command lines talk",
        allowed_in=("kv/cli/*", "analysis/__main__.py"),
    ),
    Ban(
        names=("importlib.import_module", "__import__"),
        instead="import it at the top",
        allowed_in=(
            "raft_actors/_exports.py",
            "raft_actors/archive/real_bucket.py",  # obstore is an extra
            "raft_actors/cluster/packages.py",  # a task asks whether its node has our package
            "raft_actors/network/ray_internals.py",  # a release of Ray may lack a private module
            "kv/protocol/classes.py",  # the module that a stored class names
            "analysis/run.py",  # Run.plot: who reads runs without drawing them needs no matplotlib
        ),
    ),
)


def banned_uses(sources: Sources, bans: tuple[Ban, ...] = BANS) -> Iterator[str]:
    """No file mentions a name that is banned there."""
    for file in sources.files:
        for ban in bans:
            if matches(file.path, ban.allowed_in) or (ban.pure_only and not is_pure(file.path)):
                continue
            for name, line in file.uses:
                if matches_name(name, ban.names) and not matches_name(name, ban.but):
                    yield f"{file.path}:{line}: {name}: {ban.instead}"


def matches_name(name: str, patterns: tuple[str, ...]) -> bool:
    """Whether a used name matches; here `time.*` does not match `time`."""
    return any(fnmatchcase(name, pattern) for pattern in patterns)


NEEDS_THE_HEAD = (
    "ray.get_actor",
    "ray.nodes",
    "ray.*_resources",
    "ray.timeline",
    "ray.util.list_named_actors",
    "ray.util.*placement_group*",
    "ray.util.state.*",
    "ray.experimental.*",
    "ray._private.state.state.*",
)
"""Calls of Ray that hang while its head is lost. So do the creation of an actor and the first call of a task. Calls by
a handle, `ray.kill` and `ray.cancel` return at once."""

BOUNDS_THE_HEAD = ("ask_head", "create_or_find", "Head")

WAITS_FOR_THE_HEAD = (
    "raft_actors/application/snapshot_transfer.py",
    "raft_actors/faults/process_faults.py",
)
"""What runs only in a server or in the injector, where no public call waits."""


def unbounded_head_calls(sources: Sources) -> Iterator[str]:
    """A call that needs Ray's head is an argument of `ask_head`, and is not evaluated before it."""
    for file in sources.files:
        if matches(file.path, WAITS_FOR_THE_HEAD):
            continue
        calls = [node for node in ast.walk(file.tree) if isinstance(node, ast.Call)]
        deferred = [
            argument
            for call in calls
            if isinstance(call.func, ast.Name) and call.func.id in BOUNDS_THE_HEAD
            for argument in call.args
            if isinstance(argument, ast.Lambda | ast.Attribute)
        ]
        bounded = {line for each in deferred for line in range(each.lineno, (each.end_lineno or each.lineno) + 1)}
        found = [(name, line) for name, line in file.uses if matches_name(name, NEEDS_THE_HEAD)]
        found += [(ast.unparse(call.func), call.lineno) for call in calls if _starts_actor_or_task(call)]
        for name, line in found:
            if line not in bounded:
                yield f"{file.path}:{line}: {name} hangs while Ray's head is lost; pass it to ask_head"


def _starts_actor_or_task(call: ast.Call) -> bool:
    """`name.remote()` and `x.options().remote()` do; `handle.method.remote()` and the decorator `ray.remote` do not."""
    match call.func:
        case ast.Attribute(attr="remote", value=ast.Name(id=name)):
            return name != "ray"
        case ast.Attribute(attr="remote", value=ast.Call(func=ast.Attribute(attr="options" | "remote"))):
            return True
        case _:
            return False


def bare_excepts(sources: Sources) -> Iterator[str]:
    """Every except clause says what it expects."""
    for file in sources.files:
        for node in ast.walk(file.tree):
            if isinstance(node, ast.ExceptHandler) and node.type is None:
                yield f"{file.path}:{node.lineno}: bare except; name the exceptions that can be handled here"


def missing_docstrings(sources: Sources) -> Iterator[str]:
    """Every module says what lives in it."""
    for file in sources.files:
        if ast.get_docstring(file.tree) is None:
            yield f"{file.path}: no module docstring; say what is here, and what never is"


def vague_docstrings(sources: Sources) -> Iterator[str]:
    """A docstring names its subject: the caller, a peer, a thread."""
    for file in sources.files:
        for node in ast.walk(file.tree):
            match node:
                case ast.Expr(value=ast.Constant(value=str() as text)) if found := VAGUE.search(text):
                    yield f"{file.path}:{node.lineno}: {found[0]!r} in a docstring; say who or what it is"


VAGUE = re.compile(r"\b(?:whoever|nobody|somebody|he|him|his|himself)\b|^(?:Of|As|Who|Whose|The same)\b", re.IGNORECASE)


def missing_inits(sources: Sources) -> Iterator[str]:
    """Every folder with modules is a package, and named so in a wheel."""
    for file in sources.files:
        if module_name(file.path.rpartition("/")[0]) not in sources.modules:
            yield f"{file.path}: its folder has no __init__.py"


# -- lazy facades ----------------------------------------------------------------------------------------------------


def faulty_exports(sources: Sources) -> Iterator[str]:
    """Each name that a lazy facade imports for type checkers is exported, is defined in the module named, and is not
    also the name of a submodule (importing the submodule would hide it). All errors of the package are exported."""
    by_module = {file.module: file for file in sources.files}
    for file in (each for each in sources.files if each.is_lazy_facade):
        aliases = (node for node in ast.walk(file.tree) if isinstance(node, ast.alias))
        exported = {alias.name for alias in aliases if alias.asname == alias.name}
        for found in (each for each in file.imports if each.for_types):
            where, name = f"{file.path}:{found.line}", found.name.rpartition(".")[2]
            if name not in exported:
                yield f"{where}: {name} is not exported; write `from {found.source} import {name} as {name}`"
            if found.source == file.module:  # a subpackage
                continue
            if found.source in by_module and name not in _defined(by_module[found.source]):
                yield f"{where}: {found.source} defines no {name}"
            if f"{file.module}.{name}" in sources.modules:
                yield f"{where}: importing the module {file.module}.{name} would hide the name {name}"
        errors = by_module.get(f"{file.module}.errors")
        for name in sorted(public_errors(errors) - exported) if errors else ():
            yield f"{file.path}: the error {name} is not public; export it"


def public_classes(file: Source) -> set[str]:
    return {node.name for node in file.tree.body if isinstance(node, ast.ClassDef) and not node.name.startswith("_")}


def public_errors(file: Source) -> set[str]:
    """The classes of an errors.py, except those below its heading "not public" (ADR 48)."""
    return set(re.findall(r"^class ([A-Z]\w*)", file.text.partition("\n# -- not public")[0], re.MULTILINE))


def _defined(file: Source) -> set[str]:
    names = {found.name.rpartition(".")[2] for found in file.imports}
    for node in file.tree.body:
        match node:
            case ast.ClassDef(name=name) | ast.FunctionDef(name=name) | ast.AsyncFunctionDef(name=name):
                names.add(name)
            case ast.Assign(targets=[ast.Name(id=name)]) | ast.AnnAssign(target=ast.Name(id=name)):
                names.add(name)
            case _:
                pass
    return names

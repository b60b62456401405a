"""The programs of docs/examples: what each prints, and a scenario that runs the whole file as a simulated driver."""

from __future__ import annotations

from functools import partial
from io import StringIO
from typing import Any, Final

from tests.support.repository.blocks import DOCS
from tests.support.simulation.planted_bugs import Program, Sim

PRINTS: Final = {
    "configuration.py": "v1 [True, True, True]\nv2 [True, True, True]\n",
    "counter.py": "counted 6\n",
    "crawler.py": "120 of 120 pages, counted 120 times\n",
    "faults.py": "c1: no answer\nc1: the majority\n",
    "jobs.py": "12 jobs were done\n",
    "limiter.py": "6 callers were admitted, at most 2 at a time\n",
    "persister.py": "resumed b'7'\n",
    "ports.py": "[8000, 8001, 8002]\n8001\n",
    "quota.py": "[True, True, True, False]\n1 free\n",
    "registry.py": "[True, True, True] ['workers/a', 'workers/b', 'workers/c']\n['workers/a', 'workers/c']\n",
    "restore_points.py": "None 7\nrestored 7\n",
    "singleton.py": "a, then b: True\n",
    "store.py": "{'state': 'done'}\n",
    "supervisor.py": "total: 70210 expected: 70210\nrestarted: True\n",
    "trainers.py": "[0, 1, 2]\n[0, 1, 2] 1 meeting point\n",
}
SIMULATED: Final = (
    *("configuration.py", "counter.py", "crawler.py", "jobs.py", "ports.py"),
    *("quota.py", "registry.py", "singleton.py", "trainers.py"),
)
"""The others need durable actors, Ray's libraries, or a real store's processes."""


def run_file(name: str, module: str = "__main__", **names: Any) -> dict[str, Any]:
    path = DOCS / "examples" / name
    exec(compile(path.read_text(), path, "exec"), scope := {"__name__": module, **names})
    return scope


def program_of(name: str) -> Program:
    """Its scenario fails unless the file prints what it prints on Ray."""

    def driver() -> str:
        run_file(name, print=partial(print, file=(output := StringIO())))
        return output.getvalue()

    def scenario(sim: Sim) -> None:
        assert sim.gather(sim.task(driver, label="driver")) == [PRINTS[name]]

    return Program(scenario, run_file(name, "counter")["Counter"] if name == "counter.py" else None)

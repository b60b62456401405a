"""Finds broken references in the documents: links, tests and commands that do not exist."""

from __future__ import annotations

import ast
import re
from functools import cache
from pathlib import Path

from raft_actors.analysis.__main__ import main as raft_analysis
from raft_actors.kv.cli.main import cli as raft_kv
from tests.campaigns.__main__ import CAMPAIGNS
from tests.support.repository.sources import ROOT

DOCUMENTS = sorted([*ROOT.glob("*.md"), *(ROOT / "docs").rglob("*.md")])
TEST = re.compile(r"`((?:tests|benchmarks)/[\w/]+\.py)(?:::(\w+))?(?:::(\w+))?`")
LINK = re.compile(r"\[[^\]]*\]\(([^)\s]+)\)")
HEADING = re.compile(r"^#+ +(.*)$", re.MULTILINE)
CODE = re.compile(r"```.*?```|`[^`]+`", re.DOTALL)
PROGRAM = re.compile(
    r"\b(?:python (docs/[\w/]+\.py)|(make|raft-kv|raft-analysis)((?: --[a-z]+ \S+)*) ([a-z][a-z0-9-]*))"
)


def anchor_of(heading: str) -> str:
    """The anchor that a heading gets on the usual hosts."""
    return re.sub(r"[^\w\- ]", "", heading).strip().lower().replace(" ", "-")


def resolves(link: str, document: Path) -> bool:
    """Whether the file and the heading exist that this relative link of the document names."""
    target, _, anchor = link.partition("#")
    path = document.parent / target if target else document
    return path.exists() and (not anchor or anchor in map(anchor_of, HEADING.findall(path.read_text())))


def missing_links(document: Path) -> list[str]:
    links = [link for link in LINK.findall(document.read_text()) if not re.match(r"[a-z]+:", link)]
    return [link for link in links if not resolves(link, document)]


@cache
def names_in(path: Path) -> frozenset[tuple[str, str]]:
    """Returns the (class, function) pairs of a file.

    A top-level function or a class itself has "" as the other part.
    """
    found = set()
    for node in ast.parse(path.read_text()).body:
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
            found.add(("", node.name))
        if isinstance(node, ast.ClassDef):
            found.add((node.name, ""))
            found |= {(node.name, each.name) for each in node.body if isinstance(each, ast.FunctionDef)}
    return frozenset(found)


def missing_tests(document: Path) -> list[str]:
    missing = []
    for file, first, second in TEST.findall(document.read_text()):
        path = ROOT / file
        if not path.is_file():
            missing.append(file)
        elif first and not names_in(path) & ({(first, second)} if second else {(first, ""), ("", first)}):
            missing.append(f"{file}::{first}::{second}")
    return missing


@cache
def commands_of(program: str) -> frozenset[str]:
    if program == "make":
        return frozenset(re.findall(r"^([a-z0-9-]+):", (ROOT / "Makefile").read_text(), re.MULTILINE))
    return frozenset((raft_kv if program == "raft-kv" else raft_analysis).commands)


def missing_commands(document: Path) -> list[str]:
    from benchmarks.__main__ import main as benchmarks  # takes a second

    missing = []
    for script, program, _options, command in PROGRAM.findall("\n".join(CODE.findall(document.read_text()))):
        if not ((ROOT / script).is_file() if script else command in commands_of(program)):
            missing.append(script or f"{program} {command}")
    for target, name in re.findall(r"make (campaign|bench) NAME=(\w[\w-]*)", document.read_text()):
        if name not in (CAMPAIGNS if target == "campaign" else benchmarks.commands):
            missing.append(f"make {target} NAME={name}")
    return missing

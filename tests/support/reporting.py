"""A pytest plugin that prints each failure when it happens, and shuffles the tests on request."""

from __future__ import annotations

import itertools
import random

import pytest


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--shuffle", type=int, metavar="SEED", help="shuffle the files, and the tests within each file")


def pytest_configure(config: pytest.Config) -> None:
    if not hasattr(config, "workerinput"):  # an xdist worker sends its reports to the main process
        config.pluginmanager.register(_FailuresAtOnce(config))


class _FailuresAtOnce:
    """pytest prints tracebacks only at the end, so a run that dies or is interrupted would show none."""

    def __init__(self, config: pytest.Config) -> None:
        self._config = config

    @pytest.hookimpl(trylast=True)
    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        if report.failed and (terminal := self._config.pluginmanager.get_plugin("terminalreporter")) is not None:
            terminal.write_line("")
            terminal.write_sep("_", f"{report.when} of {report.nodeid} has failed", red=True)
            terminal.write_line(report.longreprtext)
            terminal.flush()


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    if (seed := config.getoption("shuffle")) is None:
        return
    by_path = sorted(items, key=lambda item: item.path)
    files = [list(tests) for _, tests in itertools.groupby(by_path, key=lambda item: item.path)]
    shuffle = random.Random(seed).shuffle
    for tests in (files, *files):
        shuffle(tests)
    items[:] = itertools.chain.from_iterable(files)

"""A pytest plugin that prints each failure once, when it happens, and shuffles the tests on request."""

from __future__ import annotations

import itertools
import random
from collections.abc import Generator

import pytest


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--shuffle", type=int, metavar="SEED", help="shuffle the files, and the tests within each file")


def pytest_configure(config: pytest.Config) -> None:
    config.pluginmanager.register(_FixtureFailuresOnce())
    if not hasattr(config, "workerinput"):  # an xdist worker sends its reports to the main process
        config.pluginmanager.register(_FailuresAtOnce(config))


class _FixtureFailuresOnce:
    """When a shared fixture fails, such as Ray's start, pytest raises the same exception for each test that needs the
    fixture. The first of those tests fails the run, and the others are skipped."""

    def __init__(self) -> None:
        self._failures: list[tuple[BaseException, str]] = []
        """Each exception of a fixture, with the test that has reported it."""

    @pytest.hookimpl(wrapper=True, tryfirst=True)
    def pytest_runtest_makereport(
        self, item: pytest.Item, call: pytest.CallInfo[None]
    ) -> Generator[None, pytest.TestReport, pytest.TestReport]:
        report = yield
        if report.when != "setup" or not report.failed or call.excinfo is None:
            return report
        for failure, first_test in self._failures:
            if failure is call.excinfo.value:
                report.outcome = "skipped"
                report.longrepr = str(item.path), 0, f"a fixture has failed in the setup of {first_test}"
                return report
        self._failures.append((call.excinfo.value, item.nodeid))
        return report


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
            for title, output in report.sections:
                terminal.write_sep("-", title)
                terminal.write_line(output)
            terminal.flush()

    @pytest.hookimpl(wrapper=True, tryfirst=True)
    def pytest_terminal_summary(self, terminalreporter: pytest.TerminalReporter) -> Generator[None]:
        """The summary only names the failed tests, unless it has to show why a file could not be collected."""
        if not any(report.when == "collect" for report in terminalreporter.stats.get("error", ())):
            self._config.option.tbstyle = "no"
        return (yield)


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

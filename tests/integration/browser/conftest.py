"""Starts one Chromium for all tests, and fails a test whose page has an error or makes a request."""

from __future__ import annotations

import os
import shutil
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import TYPE_CHECKING

import pytest

if TYPE_CHECKING:
    from playwright.sync_api import Browser, Page

BROWSERS = ("google-chrome", "chromium", "chromium-browser")
OFFLINE = ["--disable-gpu", "--disable-quic", "--disable-background-networking", "--disable-component-update"]


@pytest.fixture(scope="package")
def browser() -> Iterator[Browser]:
    from playwright.sync_api import sync_playwright  # other make targets collect these tests, and lack Playwright

    if (program := next(filter(None, map(shutil.which, BROWSERS)), None)) is None:
        pytest.fail("These tests need Chromium or Google Chrome on the PATH. On Debian: apt-get install chromium")
    with sync_playwright() as playwright:
        # Chromium's sandbox does not start as root.
        yield playwright.chromium.launch(executable_path=program, args=OFFLINE, chromium_sandbox=os.geteuid() != 0)


@pytest.fixture(scope="package")
def tab(browser: Browser) -> Page:
    """A new tab for each test would take most of the tests' time."""
    return browser.new_page(offline=True)


@pytest.fixture
def show(tab: Page, tmp_path: Path) -> Iterator[Callable[..., Page]]:
    """Returns a function that opens a page's HTML as a file."""
    path, problems = tmp_path / "page.html", []
    listeners = {
        "pageerror": lambda error: problems.append(error),  # noqa: PLW0108 - Playwright sets an attribute on it
        "console": lambda message: problems.append(message.text),
        "request": lambda request: request.url == path.as_uri() or problems.append(request.url),
    }

    def open_page(html: str, width: int = 1200) -> Page:
        path.write_text(html, encoding="utf-8")
        tab.set_viewport_size({"width": width, "height": 900})
        tab.goto(path.as_uri())
        return tab

    for event, listener in listeners.items():
        tab.on(event, listener)
    yield open_page
    for event, listener in listeners.items():
        tab.remove_listener(event, listener)
    assert problems == []

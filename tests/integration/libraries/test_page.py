"""Opens a run's HTML report in a headless browser. Needs Debian's package `chromium`.

The images must show and the tables must sort, without network requests or console messages.
"""

from __future__ import annotations

import re
import shutil
import subprocess
from pathlib import Path
from typing import Final

import pytest

from raft_actors import analysis
from raft_actors.recording.writer import RunFacts, RunWriter

BROWSER: Final = shutil.which("chromium") or shutil.which("google-chrome")
pytestmark = pytest.mark.skipif(BROWSER is None, reason="apt-get install chromium")
MS: Final = 1_000_000
S: Final = 1000 * MS

PROBE_SCRIPT: Final = """<script>
const table = [...document.querySelectorAll("table")].find(each => each.textContent.includes("p99_ms"));
const column = [...table.querySelectorAll("th")].findIndex(each => each.textContent === "count");
const counts = () => [...table.tBodies[0].rows].map(row => row.cells[column].dataset.value).join(" ");
const button = table.querySelectorAll("th button")[column];
const said = [document.documentElement.scrollWidth <= window.innerWidth];
said.push([...document.images].every(each => each.naturalWidth > 500 && each.clientWidth > 600));  // words are read
for (let click = 0; click < 2; click += 1) { button.click(); said.push(counts()); }
said.push(getComputedStyle(document.body).backgroundColor, performance.getEntriesByType("resource").filter(
  each => !each.name.startsWith("data:")).length);
said.push([...document.querySelectorAll("table")].every(each => each.offsetWidth <= each.parentNode.clientWidth));
document.body.replaceChildren("SAID " + said.join("|") + " END");
</script>"""
"""A script that is added to the page. It acts as a reader would, and writes down what it finds."""


@pytest.fixture(scope="module")
def page(tmp_path_factory: pytest.TempPathFactory) -> Path:
    directory = tmp_path_factory.mktemp("run") / "run"
    with RunWriter(directory, RunFacts(cluster_size=3, began="created")) as writer:
        for number in range(300):
            name = "get" if number % 3 else "put"
            row = {
                "op_id": f"{number}",
                "client": "c",
                "op": name,
                "key": f"{number}",
                "status": "ok",
                "version": number + 1,
            }
            found = {"found": False} if name == "get" else {"version": number + 1}
            writer.record("ops", row | found | {"t_invoke": number * 9 * MS, "t_return": (number * 9 + 2) * MS})
        for number, target in enumerate(["11", "0,1,client-one,client-two|2,3,4,client-three,client-four"]):
            times = {"t_start": (1_000_000 + number) * MS, "t_end": 2_000_000 * MS}
            writer.record("faults", {"fault_id": f"f{number}", "kind": "partition", "target": target} | times)
            writer.record(
                "events", {"time": number * S, "member": number, "kind": "leader", "details": {"term": number}}
            )
    run = analysis.load_run(directory)
    path = directory / "page.html"
    analysis.write_report(run, analysis.check_run(run), path)
    path.write_text(path.read_text().replace("</body>", f"{PROBE_SCRIPT}</body>"))
    return path


@pytest.mark.slow(except_cases=1)
@pytest.mark.parametrize("size", ["1200,900", "390,800"], ids=["desktop", "phone"])
@pytest.mark.parametrize("dark", [False, True], ids=["light", "dark"])
def test_the_report_renders_and_sorts_in_a_browser(page: Path, size: str, dark: bool, tmp_path: Path) -> None:
    assert BROWSER is not None
    options = [
        "--headless=new",
        "--no-sandbox",
        "--disable-gpu",
        "--host-resolver-rules=MAP * ~NOTFOUND",  # or the browser asks its maker for updates
        f"--window-size={size}",
        f"--user-data-dir={tmp_path}",
    ]
    if dark:
        options.append("--blink-settings=preferredColorScheme=0")
    command = [BROWSER, *options, "--enable-logging=stderr", "--dump-dom", page.as_uri()]
    done = subprocess.run(command, capture_output=True, text=True, timeout=120, check=True)
    found = re.search(r"SAID (.*) END", done.stdout)
    assert found, done.stderr[-2000:]
    fits, drawn, up, down, background, asked, are_tables_whole = found[1].split("|")
    assert (fits, drawn, asked) == ("true", "true", "0")
    assert are_tables_whole == "true" or size == "390,800", "only on a phone does a table scroll"
    assert (up, down) == ("100 200", "200 100")
    assert background == ("rgb(22, 22, 22)" if dark else "rgb(255, 255, 255)")
    assert "CONSOLE" not in done.stderr

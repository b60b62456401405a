"""Updates docs/results from a file in build/results: `make results FILE=build/results/chaos.csv`.

Campaigns and benchmarks write only to build/, so a trial run changes no tracked file. This command publishes the latest
run in FILE. After a benchmark, or without FILE, it also writes the benchmark tables of the documents again.
"""

from __future__ import annotations

import argparse
from pathlib import Path
from typing import Final

from tests.benchmarks.publish import PUBLISHED, publish_benchmark, write_documents
from tests.campaigns.results import publish_campaign

PUBLISHERS: Final = {".csv": publish_campaign, ".json": publish_benchmark}


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tests.publish", description=__doc__)
    parser.add_argument("file", nargs="?", type=Path, metavar="FILE")
    file = parser.parse_args().file
    if file is not None:
        if not file.is_file() or file.suffix not in PUBLISHERS:
            parser.error(f"{file} is not a result: give the file that a campaign or benchmark names at its end")
        try:
            PUBLISHERS[file.suffix](file, PUBLISHED)
        except ValueError as rejection:
            parser.error(str(rejection))
    if file is None or file.suffix == ".json":
        write_documents()


if __name__ == "__main__":
    main()

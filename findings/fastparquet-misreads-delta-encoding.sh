#!/usr/bin/env bash
# fastparquet 2026.11.0: times in nanoseconds, about a second apart, are read back from Parquet as other numbers, without an error.
#
# Parquet's DELTA_BINARY_PACKED stores the differences between neighbours, packed into as few bits as they need. fastparquet
# unpacks them correctly up to 28 bits, which is a quarter of a second in nanoseconds. So a file of evenly spaced or close times
# reads well, and one with a pause does not. pyarrow reads both. That is why a closed run's files use no delta encoding.
set -euo pipefail
box=$(mktemp -d); trap 'rm -rf "$box"' EXIT
python3 -m venv "$box/venv"
"$box/venv/bin/pip" install --quiet --disable-pip-version-check fastparquet==2026.11.0 pyarrow==17.0.0 pandas==2.2.3 2>"$box/log"
"$box/venv/bin/python" - "$box/times.parquet" <<'PY'
import sys

import fastparquet
import pyarrow as pa
import pyarrow.parquet as pq

path = sys.argv[1]
is_right = []
for step_ns in (10**6, 10**9):
    times = [step_ns * each for each in (0, 1, 3, 4, 6, 7, 9, 10)]
    pq.write_table(pa.table({"t": times}), path, use_dictionary=False, column_encoding={"t": "DELTA_BINARY_PACKED"})
    assert pq.read_table(path)["t"].to_pylist() == times
    read = fastparquet.ParquetFile(path).to_pandas()["t"].tolist()
    print(f"written: {times}\nread by fastparquet {fastparquet.__version__}: {read}")
    is_right.append(read == times)
assert is_right == [True, False], "this changed"
PY

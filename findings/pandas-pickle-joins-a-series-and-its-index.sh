#!/usr/bin/env bash
# pandas 3.1.1: after a series and an index of it were pickled together, a write to the series changes the immutable index.
#
# `pd.Index(series)` shares the array of the series, and copy-on-write separates the two at the first write. Pickle keeps that
# one array, and leaves out pandas' note that it is shared. So the loaded series writes in place. The same happens to a series
# of strings and its `to_frame()`.
set -euo pipefail
box=$(mktemp -d); trap 'rm -rf "$box"' EXIT
python3 -m venv "$box/venv"
"$box/venv/bin/pip" install --quiet --disable-pip-version-check --no-compile pandas==3.1.1 2>"$box/log"
"$box/venv/bin/python" - <<'PY'
import pickle

import pandas as pd

prices = pd.Series([1.0, 2.0])
original = prices, pd.Index(prices)
seen = {}
for name, (series, index) in {"loaded": pickle.loads(pickle.dumps(original)), "original": original}.items():
    series.iloc[0] = 9
    seen[name] = index.tolist()
print(f"pandas {pd.__version__}, the index after a write to the series: {seen}")
assert seen == {"loaded": [9, 2], "original": [1, 2]}, "this changed"
PY

#!/usr/bin/env bash
# langchain-core 1.7.2 with cloudpickle 3.1.2: a pickled `@tool` of an imported module writes to a private copy of the module's globals.
#
# cloudpickle stores a function of an importable module by its name, but only if that name leads to the function. `@tool` puts its
# own object there. So the function is stored by value, with a copy of each global that it uses. `tool(function)` under another name
# is not affected. Prints: refunds that the module sees: {'undecorated': [5], 'decorated': []}
set -euo pipefail
box=$(mktemp -d); trap 'rm -rf "$box"' EXIT
python3 -m venv "$box/venv"
"$box/venv/bin/pip" install --quiet --disable-pip-version-check --no-compile langchain-core==1.7.2 cloudpickle==3.1.2 2>"$box/log"
cd "$box"
cat >shop.py <<'PY'
from langchain_core.tools import tool

REFUNDS = []


@tool
def decorated(amount: int) -> None:
    """Refunds an amount."""
    REFUNDS.append(amount)


def refund(amount: int) -> None:
    """Refunds an amount."""
    REFUNDS.append(amount)


undecorated = tool(refund)
PY
LANGSMITH_TRACING_V2=false "$box/venv/bin/python" - <<'PY'
import cloudpickle

import shop

seen = {}
for name in ("undecorated", "decorated"):
    shop.REFUNDS.clear()
    cloudpickle.loads(cloudpickle.dumps(getattr(shop, name))).invoke({"amount": 5})
    seen[name] = list(shop.REFUNDS)
print(f"refunds that the module sees: {seen}")
assert seen == {"undecorated": [5], "decorated": []}, "this changed"
PY

#!/usr/bin/env bash
# LangGraph 1.3.6: a compiled graph is pickled and loaded without an error, but invoking the copy raises `InvalidUpdateError`.
#
# An empty channel holds `MISSING`, a bare `object()` that LangGraph compares by identity. The copy holds another object, which
# counts as a value. Prints: invoke: {'original': 'answered', 'loaded': 'InvalidUpdateError'}
set -euo pipefail
box=$(mktemp -d); trap 'rm -rf "$box"' EXIT
python3 -m venv "$box/venv"
"$box/venv/bin/pip" install --quiet --disable-pip-version-check --no-compile langgraph==1.3.6 cloudpickle==3.1.2 2>"$box/log"
LANGSMITH_TRACING_V2=false "$box/venv/bin/python" - <<'PY'
import cloudpickle
from langgraph.errors import InvalidUpdateError
from langgraph.graph import MessagesState, StateGraph

graph = StateGraph(MessagesState).add_node("answer", lambda state: {}).set_entry_point("answer").compile()
graphs = {"original": graph, "loaded": cloudpickle.loads(cloudpickle.dumps(graph))}
seen = {}
for name, each in graphs.items():
    try:
        each.invoke({"messages": [("user", "hello")]})
        seen[name] = "answered"
    except InvalidUpdateError:
        seen[name] = "InvalidUpdateError"
print(f"invoke: {seen}")
assert seen == {"original": "answered", "loaded": "InvalidUpdateError"}, "this changed"
PY

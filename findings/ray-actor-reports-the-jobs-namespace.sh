#!/usr/bin/env bash
# Ray 2.61.0: an actor that was created with `.options(namespace="app")` reports its job's namespace as its own.
#
# The runtime context gives the actor's name, but the namespace of the driver. So the actor cannot find itself with
# `ray.get_actor(name)`, and a key made of both differs from job to job.
set -euo pipefail
box=$(mktemp -d); trap 'rm -rf "$box"' EXIT
python3 -m venv "$box/venv"
"$box/venv/bin/pip" install --quiet --disable-pip-version-check ray==2.61.0
export RAY_TMPDIR="$box"
"$box/venv/bin/python" - 2>"$box/log" <<'PY' || { cat "$box/log"; exit 1; }
import ray

ray.init(num_cpus=1, include_dashboard=False, log_to_driver=False, namespace="job", object_store_memory=80 << 20)


@ray.remote
class Actor:
    def identity(self) -> tuple[str, str, bool]:
        context = ray.get_runtime_context()
        try:
            ray.get_actor(context.get_actor_name())
        except ValueError:
            return context.namespace, context.get_actor_name(), False
        return context.namespace, context.get_actor_name(), True


actor = Actor.options(name="tracker", namespace="app").remote()
seen = ray.get(actor.identity.remote())
print(f"ray {ray.__version__}, an actor in the namespace 'app' (namespace, name, finds itself): {seen}")
assert ray.util.list_named_actors(all_namespaces=True) == [{"name": "tracker", "namespace": "app"}]
assert seen == ("job", "tracker", False), "this changed"
PY

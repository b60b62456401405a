"""Copies a run from its node through Ray: python fetch.py NODE RUN TARGET

The files pass through memory, so prefer `scp` for a large run.
"""

import sys
from pathlib import Path

import ray

node, source, target = sys.argv[1:]


@ray.remote(num_cpus=0, resources={f"node:{node}": 0.001})
def read_files():
    return {path.name: path.read_bytes() for path in Path(source).iterdir()}


ray.init()
files = ray.get(read_files.remote(), timeout=600)
Path(target).mkdir(mode=0o700)  # a run contains your keys
for name, data in files.items():
    Path(target, Path(name).name).write_bytes(data)

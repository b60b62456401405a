#!/usr/bin/env bash
# S3Store(bucket, endpoint=URL) names its server, and an argument wins over the environment: over AWS_ENDPOINT_URL it
# does. It loses against AWS_ENDPOINT_URL_S3, which is a setting of its own inside obstore and is preferred there. So
# the data goes to another server than the program has named, and nothing says so.
#
# What to do instead: pass config={"aws_endpoint_url_s3": URL}.
set -euo pipefail

box=$(mktemp -d)
trap 'rm -rf "$box"' EXIT
python3 -m venv "$box/venv"
"$box/venv/bin/python" -m pip --disable-pip-version-check --quiet install obstore==0.12.1

"$box/venv/bin/python" - <<'PYTHON'
import os
import sys
import threading
from http.server import BaseHTTPRequestHandler, HTTPServer
from importlib.metadata import version

from obstore.store import S3Store

reached = []


def server(name):
    class Handler(BaseHTTPRequestHandler):
        def do_PUT(self):
            reached.append(name)
            self.send_response_only(200)
            self.send_header("ETag", '"1"')
            self.end_headers()

    listening = HTTPServer(("127.0.0.1", 0), Handler)
    threading.Thread(target=listening.serve_forever, daemon=True).start()
    return f"http://127.0.0.1:{listening.server_port}"


named, other = server("the argument's"), server("the variable's")
os.environ.pop("AWS_ENDPOINT_URL_S3", None)
for variable in ("AWS_ENDPOINT_URL", "AWS_ENDPOINT_URL_S3"):
    os.environ[variable] = other
    S3Store("b", endpoint=named, skip_signature=True, client_options={"allow_http": True}).put("a", b"")
    print(f"obstore {version('obstore')}: with endpoint= and {variable}, the object went to {reached[-1]} server")
sys.exit(0 if reached == ["the argument's", "the variable's"] else "this behaviour has changed")
PYTHON

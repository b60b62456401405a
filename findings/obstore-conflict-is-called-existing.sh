#!/usr/bin/env bash
# put(mode="create") raises AlreadyExistsError, so one concludes that the object is there. S3 has two refusals for a
# conditional write: 412 if the object exists, and 409 ConditionalRequestConflict if another operation on the key got in
# the way, after which the write is to be tried again. obstore does not retry the second, and reports it as the first:
# the object "already exists", and there may be none. The server here is a stand-in that gives that answer once.
#
# What to do instead: after AlreadyExistsError read the object, and try again if it is absent.
set -euo pipefail

box=$(mktemp -d)
trap 'rm -rf "$box"' EXIT
python3 -m venv "$box/venv"
"$box/venv/bin/python" -m pip --disable-pip-version-check --quiet install obstore==0.12.1

"$box/venv/bin/python" - <<'PYTHON'
import sys
import threading
from http.server import BaseHTTPRequestHandler, HTTPServer
from importlib.metadata import version

from obstore.store import S3Store

statuses = [409, 200]


class Handler(BaseHTTPRequestHandler):
    def do_PUT(self):
        self.send_response_only(status := statuses.pop(0))
        self.send_header("ETag", '"1"')
        self.end_headers()
        if status == 409:
            self.wfile.write(b"<Error><Code>ConditionalRequestConflict</Code></Error>")


server = HTTPServer(("127.0.0.1", 0), Handler)
threading.Thread(target=server.serve_forever, daemon=True).start()
config = {"aws_endpoint_url_s3": f"http://127.0.0.1:{server.server_port}", "skip_signature": True}
try:
    S3Store("b", config=config, client_options={"allow_http": True}).put("a", b"", mode="create")
    found = "no error"
except Exception as failure:
    found = type(failure).__name__

print(f"obstore {version('obstore')}: a conflict that stored nothing gave {found}, after {2 - len(statuses)} request")
sys.exit(0 if found == "AlreadyExistsError" else "this behaviour has changed")
PYTHON

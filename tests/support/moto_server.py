"""Runs moto's S3 server with atomic conditional writes, which the real S3 has.

moto 5.2.7 checks `If-None-Match: *` and then writes without a lock, so two simultaneous creates of a key may both win.
"""

import threading

from moto.s3.responses import S3Response
from moto.server import main

if __name__ == "__main__":
    lock, put_object = threading.Lock(), S3Response.put_object

    def put_object_alone(response: S3Response) -> object:
        with lock:
            return put_object(response)

    S3Response.put_object = put_object_alone
    main()

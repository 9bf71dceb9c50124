"""The web server of the session. It counts the requests for each path."""

import collections
import json
import os
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

counts = collections.Counter()


class Handler(BaseHTTPRequestHandler):
    def answer(self):
        counts[self.path] += 1
        body = self.path.encode() + self.rfile.read(int(self.headers.get("Content-Length", 0)))
        status = 200
        match self.path.split("/")[1:]:
            case ["counts"]:
                body = json.dumps(counts).encode()
            case ["status", code, *_]:
                status = int(code)
            case ["slow", *_]:
                time.sleep(5)  # longer than the timeouts of the health checks
            case ["held", *_]:
                while not counts["/release"]:
                    time.sleep(0.1)
        self.send_response(status)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    do_GET = do_POST = answer


ThreadingHTTPServer.request_queue_size = 128
ThreadingHTTPServer(("127.0.0.1", int(os.environ["PORT"])), Handler).serve_forever()

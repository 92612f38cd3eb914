"""A stand-in on loopback for a cloud's services, starting with the rules of its metadata service."""

import contextlib
import json
import threading
from dataclasses import dataclass
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

SPOT = "/latest/meta-data/spot/instance-action"
SCHEDULED = "/latest/meta-data/events/maintenance/scheduled"
PREEMPTED = "/computeMetadata/v1/instance/preempted"
MAINTENANCE = "/computeMetadata/v1/instance/maintenance-event"
UPCOMING = "/computeMetadata/v1/instance/upcoming-maintenance?alt=json"
EVENTS = "/metadata/scheduledevents?api-version=2020-07-01"
CALM = {
    "aws": {SCHEDULED: "[]"},
    "gcp": {
        PREEMPTED: "FALSE",
        MAINTENANCE: "NONE",
        UPCOMING: (503, {"error": "no notifications have been received yet, try again later"}),
    },
    "azure": {EVENTS: {"DocumentIncarnation": 0, "Events": []}},
}
CUT_OFF = (200, None)
"""A response that ends after its headers."""


@dataclass
class Request:
    method: str
    path: str
    headers: Any
    body: bytes


class Metadata:
    """``answers`` has a body, or a status and a body, for each path."""

    def __init__(self, cloud):
        self.cloud, self.answers = cloud, dict(CALM[cloud])
        self.token = "session-1"

    def __call__(self, request):
        headers = request.headers
        if self.cloud == "aws":
            if request.method == "PUT" and request.path == "/latest/api/token":
                seconds = int(headers.get("X-aws-ec2-metadata-token-ttl-seconds", 0))
                return self.token if 1 <= seconds <= 21_600 else (400, "")
            if headers["X-aws-ec2-metadata-token"] != self.token:
                return 401, ""
        elif self.cloud == "gcp" and headers["Metadata-Flavor"] != "Google":
            return 403, "Missing Metadata-Flavor:Google header."
        elif self.cloud == "azure" and headers["Metadata"] != "true":
            return 400, {"error": "Bad request. Required metadata header not specified"}
        return self.answers.get(request.path, (404, "")) if request.method == "GET" else (405, "")


@contextlib.contextmanager
def serving(answer):
    """The URL of a server that passes each ``Request`` to ``answer``."""

    class Handler(BaseHTTPRequestHandler):
        def respond(self):
            sent = self.rfile.read(int(self.headers.get("Content-Length", 0)))
            found = answer(Request(self.command, self.path, self.headers, sent))
            status, body = found if isinstance(found, tuple) else (200, found)
            if isinstance(body, dict | list):
                body = json.dumps(body)
            content = body.encode() if isinstance(body, str) else body
            self.send_response(status)
            self.send_header("Content-Length", "9" if content is None else str(len(content)))
            self.end_headers()
            self.wfile.write(content or b"")

        do_GET = do_PUT = do_POST = do_DELETE = do_CONNECT = respond  # noqa: N815

        def log_message(self, *_):
            pass

    class Server(ThreadingHTTPServer):
        request_queue_size = 64

    with Server(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        try:
            yield f"http://127.0.0.1:{server.server_port}"
        finally:
            server.shutdown()

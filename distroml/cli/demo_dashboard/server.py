"""A loopback HTTP server that serves the demo's files from memory."""

from __future__ import annotations

import socketserver
import sys
from collections.abc import Mapping
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler
from pathlib import PurePath

from distroml.common.dashboard_files import CONTENT_TYPES, PAGE, POLICY

HOST = "127.0.0.1"
IDLE_TIMEOUT_S = 30.0
_TYPES = CONTENT_TYPES | {".json": "application/json", ".md": "text/plain"}


class DemoServer(socketserver.ThreadingTCPServer):
    """An HTTP server for the demo's files. It listens as soon as it is created; port 0 picks a free port."""

    daemon_threads = True
    request_queue_size = 64
    allow_reuse_address = sys.platform != "win32"  # Windows would bind a port that is in use

    def __init__(self, files: Mapping[str, bytes], port: int) -> None:
        self.files = files
        super().__init__((HOST, port), _Handler)

    @property
    def url(self) -> str:
        return f"http://{HOST}:{self.server_address[1]}/"


class _Handler(BaseHTTPRequestHandler):
    server: DemoServer
    timeout = IDLE_TIMEOUT_S

    def handle(self) -> None:
        try:
            super().handle()
        except ConnectionError:  # the browser has left the page
            return

    def do_GET(self) -> None:
        name = self.path.partition("?")[0].removeprefix("/") or PAGE
        body = self.server.files.get(name)
        if body is None:
            self.send_error(HTTPStatus.NOT_FOUND)
            return
        self.send_response(HTTPStatus.OK)
        self.send_header("Content-Type", f"{_TYPES[PurePath(name).suffix]}; charset=utf-8")
        self.send_header("Content-Length", str(len(body)))
        self.send_header("Content-Security-Policy", POLICY)
        self.send_header("X-Content-Type-Options", "nosniff")
        self.send_header("Cache-Control", "no-cache")
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, format: str, *args: object) -> None:
        """Suppress request logging, so that the URL stays visible in the terminal."""

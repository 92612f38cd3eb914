"""A proxy for an S3 server that injects network and server failures.

Subclasses choose each request's failure in ``harm_of``. ``chaos.object_server`` chooses at random according to the
active faults, and tests target single requests. All other requests are forwarded unchanged.
"""

from __future__ import annotations

import http.client
import socket
import struct
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any
from urllib.parse import urlsplit

LOOPBACK = "127.0.0.1"
POLL_S = 0.05
UPSTREAM_TIMEOUT_S = 30.0
_READS = ("GET", "HEAD")


@dataclass
class Asked:
    """One request, as the proxy sees it."""

    method: str
    target: str
    headers: dict[str, str]
    body: bytes = b""

    @property
    def is_part(self) -> bool:
        """Whether the request uploads one part of a multipart upload."""
        return self.method == "PUT" and "partNumber=" in self.target

    def named(self, text: str) -> bool:
        """Return whether the path or query contains ``text``."""
        return text in self.target


@dataclass(kw_only=True)
class Harm:
    """The failure to inject into one request."""

    answer: tuple[int, str] | None = None
    """The HTTP status and S3 error code to return instead of forwarding the request."""
    message: str = ""
    """The message of the S3 error."""
    headers: dict[str, str] = field(default_factory=dict)
    reset: str = ""
    """When to reset the connection: ``request`` (in the middle of the body) or ``answer`` (after it took effect)."""
    change: Callable[[bytes], bytes] = bytes
    """A function that modifies the response body."""
    cut: int | None = None
    """The number of response body bytes to send before closing the connection."""
    delay_s: float = 0.0
    spaces: int = 0
    """The number of spaces to send between status 200 and the body.

    AWS responds this way to the completion of a multipart upload, whether or not it succeeds.
    """


class ObjectProxy:
    """An HTTP proxy for ``upstream`` that can inject failures. It listens as soon as it is created.

    Raises:
        OSError: the address cannot be bound.
    """

    def __init__(self, upstream: str, host: str = LOOPBACK, port: int = 0) -> None:
        self.upstream = urlsplit(upstream).netloc
        self.one_write = threading.Lock()
        """A lock that serializes writes, because moto's check for an existing key is not atomic."""
        self._handler = type("Handler", (_Handler,), {"proxy": self})
        self._server: _Server | None = None
        self._address = (host, port)
        self.accept()
        self.url = "http://{}:{}".format(*self._address)

    def harm_of(self, asked: Asked) -> Harm | None:
        """Return the failure to inject, or None to forward the request. This is called from any thread."""
        return None

    def delay(self, delay_s: float) -> None:
        """Block the current request for ``delay_s`` seconds."""
        time.sleep(delay_s)

    def holds(self, size_bytes: int) -> None:
        """Receive a change in the number of request bytes that await a response. Subclasses may override this."""

    def accept(self) -> None:
        """Start listening, at the same address as before. This is idempotent."""
        if self._server is None:
            self._server = _Server(self._address, self._handler)
            host, port = self._server.server_address[:2]
            self._address = str(host), int(port)
            serve = threading.Thread(target=self._server.serve_forever, args=(POLL_S,), daemon=True)
            serve.start()

    def refuse(self) -> None:
        """Stop listening, but leave existing connections open. This is idempotent."""
        if self._server is not None:
            self._server.shutdown()
            self._server.server_close()
            self._server = None

    close = refuse


class _Server(ThreadingHTTPServer):
    daemon_threads = True
    request_queue_size = 128


class _Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    proxy: ObjectProxy

    def log_message(self, *_: Any) -> None:
        pass

    def _handle(self) -> None:
        request = Asked(self.command, self.path, {k.lower(): v for k, v in self.headers.items()})
        length = int(request.headers.get("content-length", 0))
        self._held = length
        self.proxy.holds(length)
        try:
            self._serve(request, length)
        except (ConnectionError, TimeoutError):
            self.close_connection = True
        finally:
            self._let_go()

    do_GET = do_PUT = do_POST = do_DELETE = do_HEAD = _handle  # noqa: N815 - the names that http.server calls

    def _let_go(self) -> None:
        """Stop counting this request's bytes. The sender buffers them until the response, so call this just before."""
        self.proxy.holds(-self._held)
        self._held = 0

    def _serve(self, request: Asked, length: int) -> None:
        harm = self.proxy.harm_of(request) or Harm()
        if harm.reset == "request":
            self.rfile.read(length // 2)
            self._reset()
            return
        request.body = self.rfile.read(length)
        if len(request.body) < length:  # the sender died, and servers ignore partial requests
            self.close_connection = True
            return
        if harm.delay_s:
            self.proxy.delay(harm.delay_s)
        if harm.answer is not None:
            self._refuse(harm, *harm.answer)
            return
        if harm.spaces:
            self._answer_late(request, harm)
            return
        if harm.reset == "answer":
            # A read has no effect, and the thousands that stall in an outage would keep moto busy for minutes.
            if request.method not in _READS:
                self._forward(request)
            self._reset()
            return
        response, body = self._forward(request)
        self._answer(response, harm.change(body), harm.cut)

    def _forward(self, request: Asked) -> tuple[http.client.HTTPResponse, bytes]:
        if request.method in _READS:
            return self._ask_upstream(request)
        with self.proxy.one_write:
            return self._ask_upstream(request)

    def _ask_upstream(self, request: Asked) -> tuple[http.client.HTTPResponse, bytes]:
        upstream = http.client.HTTPConnection(self.proxy.upstream, timeout=UPSTREAM_TIMEOUT_S)
        try:
            headers = {
                k: v for k, v in request.headers.items() if k not in ("expect", "connection")
            }
            upstream.request(request.method, request.target, request.body, headers)
            response = upstream.getresponse()
            return response, response.read()
        finally:
            upstream.close()

    def _answer(self, response: http.client.HTTPResponse, body: bytes, cut: int | None) -> None:
        self._let_go()
        self.send_response_only(response.status)
        for name, value in response.getheaders():
            if name.lower() not in ("content-length", "transfer-encoding", "connection"):
                self.send_header(name, value)
        length = response.getheader("content-length") if self.command == "HEAD" else len(body)
        self.send_header("Content-Length", str(length or 0))
        self.end_headers()
        if self.command != "HEAD":
            self.wfile.write(body if cut is None else body[:cut])
        if cut is not None:
            self.close_connection = True

    def _answer_late(self, request: Asked, harm: Harm) -> None:
        self.send_response_only(200)
        self.send_header("Transfer-Encoding", "chunked")
        self.end_headers()
        for _ in range(harm.spaces):
            self.wfile.write(b"1\r\n \r\n")
            self.proxy.delay(harm.delay_s)
        body = self._forward(request)[1]
        self._let_go()
        self.wfile.write(b"%x\r\n%s\r\n0\r\n\r\n" % (len(body), body))

    def _refuse(self, harm: Harm, status: int, code: str) -> None:
        text = f"<Error><Code>{code}</Code><Message>{harm.message}</Message></Error>"
        body = b"" if self.command == "HEAD" else text.encode()
        self._let_go()
        self.send_response_only(status)
        for name, value in harm.headers.items():
            self.send_header(name, value)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def _reset(self) -> None:
        """Close so that the other side gets ECONNRESET."""
        self.connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        self.connection.close()
        self.close_connection = True
        self.rfile = self.wfile = _Closed()  # type: ignore[assignment]


class _Closed:
    """A stand-in for the file objects of a connection that was reset."""

    closed = True

    def readline(self, *_: int) -> bytes:
        return b""

    def flush(self) -> None:
        pass

    def close(self) -> None:
        pass

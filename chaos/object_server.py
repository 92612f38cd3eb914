"""The run's object store process: moto behind a proxy that injects the active faults.

``python -m chaos.object_server HOST PORT`` prints its URL once it is ready. Each input line is a JSON list of
``Outage`` that replaces the active outages. After applying it, the process prints the number of requests affected so
far. It exits at the end of its input, and therefore with the harness.
"""

from __future__ import annotations

import http.client
import logging
import math
import random
import sys
import threading
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from urllib.parse import urlsplit

import msgspec
from msgspec import Struct

from chaos.object_proxy import LOOPBACK, Asked, Harm, ObjectProxy

BUCKET = "chaos"
CUT_BYTES = 10
REFUSED, RESET = "refused", "reset"
_ERRORS = (
    Harm(answer=(503, "SlowDown")),
    Harm(answer=(500, "InternalError")),
    Harm(reset="request"),
    Harm(reset="answer"),
    Harm(cut=CUT_BYTES),
)


class Outage(Struct, frozen=True, kw_only=True):
    """The effect of one fault on the object store."""

    down: str = ""
    """The type of downtime: ``refused`` stops listening, ``reset`` accepts connections. Both reset every request."""
    delay_s: float = 0.0
    """The latency added to each response."""
    errors: float = 0.0
    """The fraction of requests that fail with a server error, a reset or a truncated response."""


def harm_by(outages: Sequence[Outage], chance: float, pick: float) -> Harm | None:
    """Choose a request's failure under the combined outages, or return None.

    Args:
        chance, pick: random numbers in [0, 1) that decide whether and how the request fails.
    """
    if any(outage.down for outage in outages):
        return Harm(reset="request")
    delay_s = max((outage.delay_s for outage in outages), default=0.0)
    if chance >= math.prod(1 - outage.errors for outage in outages):
        return replace(_ERRORS[int(pick * len(_ERRORS))], delay_s=delay_s)
    return Harm(delay_s=delay_s) if delay_s else None


class FailingProxy(ObjectProxy):
    """A proxy that fails requests at random according to a set of outages."""

    def __init__(self, upstream: str, host: str = LOOPBACK, port: int = 0) -> None:
        self.struck = 0
        """The number of requests that were failed or delayed, not counting refused connections."""
        self._outages: Sequence[Outage] = ()
        self._rng = random.Random()
        self._lock = threading.Lock()
        self._changed = threading.Event()
        super().__init__(upstream, host, port)

    def suffer(self, outages: Sequence[Outage]) -> None:
        """Replace the active outages and release all delayed requests."""
        with self._lock:
            self._outages = outages
            before, self._changed = self._changed, threading.Event()
        before.set()
        if any(outage.down == REFUSED for outage in outages):
            self.refuse()
        else:
            self.accept()

    def harm_of(self, asked: Asked) -> Harm | None:
        """Choose a random failure for the request and count it."""
        with self._lock:
            harm = harm_by(self._outages, self._rng.random(), self._rng.random())
            self.struck += harm is not None
        return harm

    def delay(self, delay_s: float) -> None:
        """Block for ``delay_s`` seconds, or until the outages change."""
        self._changed.wait(delay_s)


@contextmanager
def moto(bucket: str) -> Iterator[str]:
    """Run an S3 server with one empty bucket in this process, and yield its URL."""
    from moto.server import ThreadedMotoServer

    logging.getLogger("werkzeug").setLevel(logging.ERROR)
    server = ThreadedMotoServer(LOOPBACK, 0, verbose=False)
    server.start()
    try:
        url = "http://{}:{}".format(*server.get_host_and_port())
        _create(url, bucket)
        yield url
    finally:
        server.stop()


def _create(url: str, bucket: str) -> None:
    connection = http.client.HTTPConnection(urlsplit(url).netloc)
    try:
        connection.request("PUT", f"/{bucket}")
        status = connection.getresponse().status
    finally:
        connection.close()
    if status != http.HTTPStatus.OK:
        raise RuntimeError(f"moto made no bucket {bucket}: HTTP {status}")


def main() -> None:
    """Serve the object store and apply the outages from standard input."""
    host, port = sys.argv[1], int(sys.argv[2])
    with moto(BUCKET) as upstream:
        proxy = FailingProxy(upstream, host, port)
        print(proxy.url, flush=True)
        for line in sys.stdin:
            proxy.suffer(msgspec.json.decode(line, type=tuple[Outage, ...]))
            print(proxy.struck, flush=True)


if __name__ == "__main__":
    main()

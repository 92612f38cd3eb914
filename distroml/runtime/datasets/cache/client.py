"""The client through which a job's processes read datasets from their node.

Each request has exclusive use of a connection, so the client is thread-safe. Client objects hold only an address: they
can be pickled and used after a fork, and they reach a restarted agent at the same path.
"""

from __future__ import annotations

import atexit
import contextlib
import os
import socket
from collections import deque
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING

from distroml.common.decoders import decode_json, decode_msgpack
from distroml.errors import (
    UNDECODABLE,
    ConfigError,
    DataAway,
    DistroMLError,
    InvalidDataset,
    all_kinds,
)
from distroml.model.datasets.dataset import DatasetVersion, PinnedDataset
from distroml.runtime.datasets.cache import wire
from distroml.runtime.datasets.cache.address import VARIABLE, Address, address_of
from distroml.runtime.datasets.cache.wire import Reply, Request
from distroml.runtime.datasets.index import Index, Span, decode_stream
from distroml.runtime.datasets.stores.direct import DirectSupply
from distroml.runtime.datasets.stores.interface import DataStore, Listed, Range, Supply
from distroml.runtime.datasets.stores.local import LocalStore
from distroml.runtime.datasets.stores.opening import place_of
from distroml.spec.store_urls import data_url

if TYPE_CHECKING:
    from distroml.runtime.control.messages import WorkerPlan

REPLY_TIMEOUT_S = 900
"""The timeout for a response, longer than the node takes to give up on a store."""
KEPT_CONNECTIONS = 64

_KINDS = {kind.slug: kind for kind in all_kinds()}
_idle: dict[str, deque[socket.socket]] = {}
"""The pool of idle connections, by socket path."""


@dataclass(frozen=True)
class NodeLink:
    """A client of the local node's dataset socket.

    Methods raise ``DataAway`` while the node does not respond, and re-raise the errors that the node reports.
    """

    address: Address

    @classmethod
    def of_environment(cls, environ: Mapping[str, str] = os.environ) -> NodeLink | None:
        """Create a client from the job's environment, or return None outside a job."""
        if not (text := environ.get(VARIABLE)):
            return None
        try:
            return cls(decode_json(text, type=Address))
        except UNDECODABLE:
            raise ConfigError(f"{VARIABLE} is not as a node sets it; do not change it.") from None

    @classmethod
    def of_plan(cls, plan: WorkerPlan) -> NodeLink:
        return cls(address_of(plan))

    def pinned(self) -> tuple[PinnedDataset, ...]:
        """Return the dataset versions that the job trains on."""
        encoded = self.ask(wire.Pinned())[1]
        return decode_msgpack(encoded, type=tuple[PinnedDataset, ...])

    def lineage(self) -> tuple[tuple[DatasetVersion, ...], ...]:
        encoded = self.ask(wire.Lineage())[1]
        return decode_msgpack(encoded, type=tuple[tuple[DatasetVersion, ...], ...])

    def resolve(self, reference: str) -> DatasetVersion:
        """Resolve a dataset reference in the job's project, and pin that version to the job if the cluster supports it.

        A reference without a version resolves to the newest version that existed when the job was submitted.
        """
        encoded = self.ask(wire.Resolve(reference[: wire.MAX_MESSAGE_BYTES // 8]))[1]
        return decode_msgpack(encoded, type=DatasetVersion)

    def index(self, version: DatasetVersion) -> Index:
        """Fetch the index of a dataset version, decoding it as a stream because it can take hundreds of MiB."""
        with self._reaching():
            connection, reply, size_bytes = self._first(wire.IndexOf(version.reference), b"")
            with connection:
                _raise_problem(reply)
                return decode_stream(wire.reader(connection, size_bytes), size_bytes)

    def previous_scans(self) -> bytes:
        """Return the encoded file scans that a registration job can reuse, or empty bytes if there are none."""
        return self.ask(wire.PreviousScans())[1]

    def supply(self, version: DatasetVersion) -> Supply:
        """Return a source for the chunks of a dataset version.

        Buckets are read through the node. This process reads a directory directly, with its own user's permissions.
        """
        if place_of(version.url).scheme == "file":
            return DirectSupply(self.store(version.url))
        return _NodeSupply(self, version.reference)

    def store(self, url: str) -> DataStore:
        """Open a local directory, or, through the node, the bucket location that a dataset task may access."""
        place = place_of(url)
        if place.scheme == "file":
            return LocalStore(place.place, self.address.node)
        return _NodeStore(self, data_url(place))

    def ask(self, request: Request, data: bytes = b"") -> tuple[Reply, bytes]:
        """Send a request that has a single response, and return the response and its payload."""
        [reply] = self.replies(request, data)
        return reply

    def replies(self, request: Request, data: bytes = b"") -> Iterator[tuple[Reply, bytes]]:
        """Send a request and yield each response with its payload."""
        with self._reaching(), contextlib.ExitStack() as stack:
            connection, reply, size_bytes = self._first(request, data)
            stack.enter_context(connection)
            while reply.more:
                yield reply, wire.exactly(connection, size_bytes)
                reply, size_bytes = wire.receive(connection, Reply)
            last = wire.exactly(connection, size_bytes)
            if len(idle := _idle.setdefault(self.address.path, deque())) < KEPT_CONNECTIONS:
                stack.pop_all()
                idle.append(connection)
        _raise_problem(reply)
        yield reply, last

    @contextlib.contextmanager
    def _reaching(self) -> Iterator[None]:
        """Convert socket errors to ``DataAway``."""
        try:
            yield
        except OSError as error:
            why = (
                "it does not respond"
                if isinstance(error, BlockingIOError)
                else error.strerror or error
            )
            raise DataAway(
                f"Node '{self.address.node}' cannot serve data right now: {why}."
            ) from None

    def _first(self, request: Request, data: bytes) -> tuple[socket.socket, Reply, int]:
        """Send a request and return the connection, the first response and the size of its unread payload."""
        envelope = wire.Envelope(self.address.job_id, request)
        # The node closes idle connections, and one that was restarted has closed all.
        with contextlib.suppress(KeyError, IndexError, ConnectionError):
            return _exchange(_idle[self.address.path].pop(), envelope, data)
        return _exchange(socket.socket(socket.AF_UNIX), envelope, data, self.address.path)


@dataclass(frozen=True)
class _NodeSupply:
    link: NodeLink
    reference: str

    def fetch(self, span: Span) -> bytes:
        return self.link.ask(wire.Fetch(self.reference, span.file, span.offset, span.hash))[1]


@dataclass
class _NodeStore:
    link: NodeLink
    url: str

    def list(self) -> Iterator[Listed]:
        for _, page in self.link.replies(wire.List(self.url, with_stamps=True)):
            yield from decode_msgpack(page, type=tuple[Listed, ...])

    def read(self, name: str, offset: int, length: int) -> Range:
        pieces, end = [], offset + length
        while True:
            wanted = min(end - offset, wire.MAX_READ_BYTES)
            reply, piece = self.link.ask(wire.Read(self.url, name, offset, wanted))
            pieces.append(piece)
            offset += len(piece)
            if not piece or offset >= min(end, reply.file_bytes):
                return Range(b"".join(pieces), reply.file_bytes)

    def write(self, name: str, data: bytes) -> None:
        if len(data) > wire.MAX_WRITE_BYTES:
            raise InvalidDataset(
                f"{name!r} has {len(data):,} bytes, and a node writes {wire.MAX_WRITE_BYTES:,} at most to "
                f"{self.url}. Make smaller files."
            )
        self.link.ask(wire.Write(self.url, name), data)


def _raise_problem(reply: Reply) -> None:
    if reply.problem:
        raise _KINDS.get(reply.problem, DistroMLError)(reply.detail)


def _exchange(
    connection: socket.socket, envelope: wire.Envelope, data: bytes, path: str = ""
) -> tuple[socket.socket, Reply, int]:
    """Send a request and read the header of its response, first connecting to ``path`` if it is set.

    Any failure closes the connection.
    """
    try:
        if path:
            connection.settimeout(None)  # whatever default the user's code has set
            wire.limit_waits(connection, REPLY_TIMEOUT_S)
            connection.connect(path)
        wire.send(connection, envelope, data)
        return connection, *wire.receive(connection, Reply)
    except BaseException:
        connection.close()
        raise


def _close_idle() -> None:
    """Close all pooled connections, so that a forked child cannot read its parent's responses."""
    for idle in list(_idle.values()):
        while idle:
            idle.pop().close()


os.register_at_fork(after_in_child=_close_idle)
atexit.register(_close_idle)

"""Handles dataset requests from the processes of this node's jobs, each in its connection's thread."""

from __future__ import annotations

import threading
from collections.abc import Callable, Mapping
from itertools import islice
from weakref import WeakValueDictionary

import msgspec

from distroml.consensus.state import ClusterState
from distroml.errors import DataAway, DistroMLError, InvalidDataset, NotFound, PermissionDenied
from distroml.model import Job, levels
from distroml.model.commands.datasets import OpenDataset, PinPath
from distroml.model.datasets.dataset import MAX_PINS, DatasetVersion, PathPin, updated_pin
from distroml.runtime.datasets.cache import wire
from distroml.runtime.datasets.cache.server import permissions
from distroml.runtime.datasets.cache.server.limits import RequestLimiter
from distroml.runtime.datasets.cache.server.listener import Body, Replies
from distroml.runtime.datasets.cache.server.sources import Sources
from distroml.runtime.datasets.cache.server.waiting import BlockingIndexes
from distroml.runtime.datasets.cache.wire import Reply
from distroml.spec.store_urls import is_on_disk

PAGE_FILES = 1000
INDEX_BYTES_PER_CHUNK = 32
"""The approximate size of one chunk's entry in an encoded index."""


class RequestHandler:
    """Authorizes and serves the requests that arrive on the dataset socket.

    Args:
        current: returns whether the state includes everything that was acknowledged before this node started.
        propose: proposes a command and blocks until this node has applied it.
        uids: the Unix user id of each project, or None if workers run as the node's user.
    """

    def __init__(
        self,
        sources: Sources,
        indexes: BlockingIndexes,
        *,
        state: Callable[[], ClusterState],
        current: Callable[[], bool],
        propose: Callable[[OpenDataset | PinPath], object],
        uids: Mapping[str, int] | None,
    ) -> None:
        self._propose = propose
        self._sources, self._indexes = sources, indexes
        self._state, self._current, self._uids = state, current, uids
        self._lock = threading.Lock()
        self._gates: WeakValueDictionary[str, RequestLimiter] = WeakValueDictionary()

    def handle(self, envelope: wire.Envelope, uid: int, body: Body) -> Replies:
        if not self._current():
            raise DataAway("The node is catching up with its cluster.")
        state = self._state()
        job = permissions.job_of(state, envelope.job_id, uid, self._uids)
        match envelope.question:
            case wire.Pinned():
                yield Reply(), msgspec.msgpack.encode(job.datasets)
            case wire.Resolve(reference):
                yield Reply(), msgspec.msgpack.encode(self._pinned(state, job, reference))
            case wire.Lineage():
                yield Reply(), msgspec.msgpack.encode(job.lineage)
            case wire.IndexOf(reference):
                version = permissions.indexed_version_of(state, job, reference)
                with self._gate(job).admitting(INDEX_BYTES_PER_CHUNK * version.extent.chunks):
                    yield Reply(), self._indexes.encoded(version)
            case wire.PreviousScans():
                version = permissions.previous_of(state, job)
                with self._gate(job).admitting(INDEX_BYTES_PER_CHUNK * version.extent.chunks):
                    yield Reply(), self._indexes.scans(version)
            case wire.Fetch() as fetch:
                yield from self._chunk(state, job, fetch)
            case wire.PinOf(key):
                yield Reply(), msgspec.msgpack.encode(_pin_state(state, job, key))
            case wire.PinnedFiles(key):
                if key not in job.path_pins:
                    raise NotFound("The job has not pinned this path.")
                yield Reply(), self._indexes.listing(job.path_pins[key].tree)
            case wire.PinFiles() as files:
                self._pin_path(job, files, body)
                yield Reply(), b""
            case request:
                yield from self._of_store(state, job, request, body)

    def _pinned(self, state: ClusterState, job: Job, reference: str) -> DatasetVersion:
        """Resolve a reference and pin the version to the job in the Raft log, before the job reads any of it."""
        version = permissions.version_of(state, job, reference)
        if reference in job.opened or not levels.knows(state.level, OpenDataset):
            return version
        try:
            self._propose(OpenDataset(job_id=job.job_id, reference=reference))
        except DistroMLError as error:
            raise DataAway(f"{version.reference} cannot be pinned now: {error.detail}") from None
        state = self._state()  # the version may have been removed just before
        return permissions.version_of(state, state.jobs.get(job.job_id, job), reference)

    def _pin_path(self, job: Job, files: wire.PinFiles, body: Body) -> None:
        """Store the file listing that a job found at a path, and record the pin in the Raft log if it changed."""
        pin = job.path_pins.get(files.key)
        if pin is None and len(job.path_pins) >= MAX_PINS:
            raise InvalidDataset(f"A job pins at most {MAX_PINS} paths.")
        if body.size_bytes > wire.MAX_LISTING_BYTES:
            raise InvalidDataset(f"The list of its files exceeds {wire.MAX_LISTING_BYTES:,} bytes.")
        new_pin = PathPin(
            digest=files.digest, tree="", generation=files.generation, opens=files.opens
        )
        if updated_pin(pin, new_pin) == pin:
            return
        with self._gate(job).admitting(body.size_bytes):
            new_pin = msgspec.structs.replace(
                new_pin, tree=self._indexes.store_listing(body.take())
            )
        try:
            self._propose(PinPath(job_id=job.job_id, path_key=files.key, found=new_pin))
        except DistroMLError as error:
            raise DataAway(error.detail) from None

    def _chunk(self, state: ClusterState, job: Job, fetch: wire.Fetch) -> Replies:
        version = permissions.version_of(state, job, fetch.reference)
        if is_on_disk(version.url):
            raise PermissionDenied(f"A job reads the files of {version.reference} by itself.")
        span = permissions.span_in(
            self._indexes.index(version), fetch.file, fetch.offset, fetch.hash
        )
        with self._gate(job).admitting(span.length):
            yield Reply(), self._sources.fetch(version.url, span, job.job_id)

    def _of_store(
        self,
        state: ClusterState,
        job: Job,
        request: wire.List | wire.Read | wire.Write,
        body: Body,
    ) -> Replies:
        """Serve a dataset task's request to list, read or write files in its bucket."""
        writes = isinstance(request, wire.Write)
        store = self._sources.store(
            permissions.authorized_location(state, job, request.url, writes=writes)
        )
        size_bytes = request.length if isinstance(request, wire.Read) else body.size_bytes
        with self._gate(job).admitting(size_bytes), self._sources.counting_errors():
            match request:
                case wire.List(_, with_stamps):
                    files = (file if with_stamps else file[:2] for file in store.list())
                    while page := list(islice(files, PAGE_FILES)):
                        yield Reply(more=True), msgspec.msgpack.encode(page)
                    yield Reply(), msgspec.msgpack.encode(())
                case wire.Read(_, name, offset, length):
                    data, file_bytes = store.read(name, offset, length)
                    yield Reply(file_bytes=file_bytes), data
                case wire.Write(_, name):
                    store.write(name, body.take())
                    yield Reply(), b""

    def _gate(self, job: Job) -> RequestLimiter:
        with self._lock:
            return self._gates.setdefault(job.job_id, RequestLimiter())


def _pin_state(state: ClusterState, job: Job, key: str) -> wire.PinState | None:
    if job.generation is None or not levels.knows(state.level, PinPath):
        return None
    pin, number = job.path_pins.get(key), job.generation.number
    # Until it restarts, a script sees the current files, as under torchrun. An adapter's ranks and spares must always
    # see the same files.
    applies = (
        pin is not None
        and not pin.is_inherited
        and (pin.generation < number or job.spec.script is None)
    )
    return wire.PinState(
        pin=pin, applies=applies, generation=number, formed_at=job.generation.formed_at
    )

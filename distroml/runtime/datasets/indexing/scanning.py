"""The second indexing step: reading files in full to split them into chunks and hash those."""

from __future__ import annotations

import io
import math
import tempfile
import threading
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor, wait
from itertools import groupby
from typing import BinaryIO, Final, NamedTuple, cast

from blake3 import blake3

from distroml.model.datasets.dataset import Parsing
from distroml.runtime.datasets.formats import compression, detection, pictures
from distroml.runtime.datasets.formats.decoding import as_one_chunk
from distroml.runtime.datasets.formats.interface import BrokenFile, Cut, Scanned
from distroml.runtime.datasets.formats.known import format_named
from distroml.runtime.datasets.formats.lines import HEAD_BYTES
from distroml.runtime.datasets.index import HASH_BYTES
from distroml.runtime.datasets.indexing import querying
from distroml.runtime.datasets.indexing.parts import Part, part_of
from distroml.runtime.datasets.indexing.planning import Plan
from distroml.runtime.datasets.indexing.streams import StoredFile, read_range
from distroml.runtime.datasets.queries.query import SETTING as QUERY
from distroml.runtime.datasets.queries.query import query_in
from distroml.runtime.datasets.stores.interface import DataStore, Listed

SMALL_FILE_BYTES = 2**16
MAX_RUN_FILES = 16
"""The maximum number of small files per batch. Passing one between threads costs more than scanning it."""
MAX_RUNS_IN_FLIGHT = 32
MAX_BYTES_IN_FLIGHT = 2**26
"""The limit on bytes prefetched while an earlier file is scanned. A file counts only up to its read-ahead size."""
LARGE_CHUNK_BYTES = 2**26
"""The stored or decompressed chunk size above which the user gets a warning."""
PROGRESS_INTERVAL_S = 1.0

_IN_MEMORY_BYTES: Final = 2**26
"""The decompressed size above which a file is buffered on disk instead of in memory."""

Progress = Callable[[int, int], None]
"""A callback that receives the numbers of files and bytes scanned so far. It can abort the scan by raising."""


class _Flight(NamedTuple):
    """Files that are being fetched and scanned."""

    files: list[Listed]
    found: Future[list[Scanned]]
    ahead_bytes: int
    stored: StoredFile | None = None
    """The stream of the file, if it is scanned on its own and not in a batch."""


def scan(
    store: DataStore,
    plan: Plan,
    files: Sequence[Listed],
    parsing: Parsing,
    progress: Progress = lambda files, size_bytes: None,
) -> Part:
    """Scan some of a plan's files into a partial index, raising the same errors as ``scan_each``."""
    return part_of(scan_each(store, plan, files, parsing, progress))


def scan_each(
    store: DataStore, plan: Plan, files: Sequence[Listed], parsing: Parsing, progress: Progress
) -> Iterator[tuple[Listed, Scanned]]:
    """Scan some of a plan's files, and yield each with its result, in name order.

    Raises:
        InvalidDataset: a file cannot be read. The error is about the first such file.
        DataAway: the store stayed unavailable.
    """
    cancelled = threading.Event()
    with (
        ThreadPoolExecutor(MAX_RUNS_IN_FLIGHT, "dataset-fetch") as fetchers,
        ThreadPoolExecutor(1, "dataset-scan") as scanner,
    ):

        def begin(run: list[Listed]) -> _Flight:
            if len(run) > 1:
                fetched = fetchers.submit(_read_whole, store, run, cancelled)
                scans = scanner.submit(_scan_fetched, plan, parsing, run, fetched)
                return _Flight(run, scans, sum(file.size_bytes for file in run))
            stored = StoredFile(store, run[0], fetchers, cancelled)
            scans = scanner.submit(_scan_streamed, plan, parsing, run[0], stored)
            return _Flight(run, scans, stored.ahead_bytes, stored)

        try:
            yield from _in_order(_runs(sorted(files)), begin, progress)
        finally:
            cancelled.set()
            scanner.shutdown(cancel_futures=True)


def _runs(files: list[Listed]) -> list[list[Listed]]:
    """Group consecutive small files into batches, small enough to keep all threads busy. Other files stay single."""
    length = min(MAX_RUN_FILES, math.ceil(len(files) / (2 * MAX_RUNS_IN_FLIGHT)))
    runs: list[list[Listed]] = []
    for is_small, group in groupby(files, lambda file: 0 < file.size_bytes <= SMALL_FILE_BYTES):
        members, step = list(group), length if is_small else 1
        runs += (members[first : first + step] for first in range(0, len(members), step))
    return runs


def _in_order(
    runs: list[list[Listed]], begin: Callable[[list[Listed]], _Flight], progress: Progress
) -> Iterator[tuple[Listed, Scanned]]:
    """Yield each file with its scan result, prefetching later files to hide the round trips of small ones."""
    waiting = deque(runs)
    in_flight: deque[_Flight] = deque()
    done = done_bytes = 0
    while waiting or in_flight:
        while (
            waiting
            and len(in_flight) < MAX_RUNS_IN_FLIGHT
            and sum(flight.ahead_bytes for flight in in_flight) < MAX_BYTES_IN_FLIGHT
        ):
            in_flight.append(begin(waiting.popleft()))
        first = in_flight.popleft()
        while not wait([first.found], PROGRESS_INTERVAL_S).done:
            progress(done, done_bytes + (first.stored.reached_bytes if first.stored else 0))
        yield from zip(first.files, first.found.result(), strict=True)
        done += len(first.files)
        done_bytes += sum(file.size_bytes for file in first.files)
        progress(done, done_bytes)


def _read_whole(store: DataStore, files: list[Listed], given_up: threading.Event) -> list[bytes]:
    return [read_range(store, file, 0, file.size_bytes, given_up) for file in files]


def _scan_fetched(
    plan: Plan, parsing: Parsing, files: list[Listed], fetched: Future[list[bytes]]
) -> list[Scanned]:
    return [
        _scan_file(plan, parsing, file, io.BytesIO(data))
        for file, data in zip(files, fetched.result(), strict=True)
    ]


def _scan_streamed(plan: Plan, parsing: Parsing, file: Listed, stored: StoredFile) -> list[Scanned]:
    try:
        with io.BufferedReader(stored) as stream:
            query = query_in(plan.settings)
            if query and query.judged and file.size_bytes <= _IN_MEMORY_BYTES:
                # The query needs a second pass, so buffer the file instead of fetching it twice.
                return [_scan_file(plan, parsing, file, io.BytesIO(stream.read(file.size_bytes)))]
            return [_scan_file(plan, parsing, file, stream)]
    finally:
        if stored.failure:  # report the store's error, not what the format made of it
            raise stored.failure from None


def _scan_file(plan: Plan, parsing: Parsing, file: Listed, stream: BinaryIO) -> Scanned:
    image_context = pictures.Taking(plan.settings.get(pictures.SETTING, "rgb"))
    try:
        scanned = image_context.run(_scan_stored, plan, parsing, file, stream)
    except BrokenFile as error:
        if parsing.on_error == "refuse":
            raise
        warning = f"{file.name} is left out: {error.finding.reason}."
        return Scanned(skipped=1, findings=[error.finding], warnings=[warning])
    if parsing.images is None:
        scanned.image_losses = image_context.losses
    largest = max([scanned.unpacked_bytes, *(cut.length for cut in scanned.cuts)])
    if not scanned.cuts and QUERY not in scanned.note:
        scanned.warnings.append(f"{file.name} has no samples.")
    elif largest > max(LARGE_CHUNK_BYTES, 2 * parsing.chunk_bytes):
        scanned.warnings.append(
            f"{file.name} can only be read in a piece of {largest / 2**20:,.0f} MiB, which takes memory or temporary "
            "files, and mixes badly. `distroml dataset prepare` writes the dataset again in small chunks."
        )
    return scanned


def _scan_stored(plan: Plan, parsing: Parsing, file: Listed, stream: BinaryIO) -> Scanned:
    codec = compression.codec_of(stream.read(HEAD_BYTES))
    if not codec:
        return _scan_plain(plan, parsing, file.name, stream)
    hasher = blake3()

    def read(size_bytes: int) -> bytes:
        data = stream.read(size_bytes)
        hasher.update(data)
        return data

    stream.seek(0)
    with tempfile.SpooledTemporaryFile(_IN_MEMORY_BYTES) as plain:
        try:
            for piece in compression.unpacked(codec, read):
                plain.write(piece)
        except compression.Damaged as error:
            if plan.format == "tokens" and file.name.endswith(".bin") and not plain.tell():
                # Tokens can begin with any bytes.
                return _scan_plain(plan, parsing, file.name, stream)
            raise BrokenFile(file.name, str(error)) from None
        unpacked_bytes = plain.tell()
        inner = _scan_plain(plan, parsing, file.name, cast(BinaryIO, plain))
    inner.unpacked_bytes = max(inner.unpacked_bytes, unpacked_bytes)
    whole = Cut(0, file.size_bytes, 0, hasher.digest(HASH_BYTES))
    return as_one_chunk(inner, codec, unpacked_bytes, whole)


def _scan_plain(plan: Plan, parsing: Parsing, name: str, stream: BinaryIO) -> Scanned:
    stream.seek(0)
    head = stream.read(HEAD_BYTES)
    if not head:
        return Scanned()
    if problem := detection.problem_of(head, plan.format):
        raise BrokenFile(name, problem)
    stream.seek(0)
    format, query = format_named(plan.format), query_in(plan.settings)
    scanned = format.scan(name, stream, parsing, plan.settings)
    if query is None:
        return scanned
    return querying.applied(query, format, name, stream, parsing, plan.settings, scanned)

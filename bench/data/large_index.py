"""Measures the memory and CPU time that the index of a 10 TiB dataset costs a rank.

The files do not exist. A mock node serves an index with random hashes, and the same MiB for every chunk. The rank runs
as in any job.
"""

from __future__ import annotations

import asyncio
import socketserver
import tempfile
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import replace
from pathlib import Path

import msgspec
import numpy as np

from bench.data import costs
from bench.data.costs import RANKS, Cost
from bench.data.sides import Sides
from bench.data.workload import Scale
from bench.parts import Bench
from bench.table import Aim, Row, alone
from distroml.model.datasets.dataset import DatasetVersion, Parsing, PinnedDataset
from distroml.runtime.datasets.cache import wire
from distroml.runtime.datasets.cache.address import VARIABLE, Address
from distroml.runtime.datasets.index import HASH_BYTES, encode
from distroml.runtime.datasets.indexing.build import build_index
from distroml.runtime.datasets.order.sizing import lanes_for
from distroml.runtime.datasets.stores.local import LocalStore

CHUNKS, FILES = 10**7, (1000, 500_000)
CHUNK = (b'{"text": "%s"}\n' % (b"a" * 243)) * 4096
AIM = Aim("ours", "<", 200)

Answers = dict[type, bytes]


async def measure(bench: Bench[Scale]) -> list[Row]:
    """Measure one rank's memory and CPU time, including the chunks that it is reading."""
    rows, sides = [], Sides(bench, module=costs.__name__)
    chunks = CHUNKS // bench.scale.shrunk
    for files in (count // bench.scale.shrunk for count in FILES):
        bench.say(what := f"1 of {RANKS} ranks, {chunks:,} chunks of 1 MiB in {files:,} files")
        with _node(await asyncio.to_thread(_answers, bench.directory, chunks, files)) as link:
            results = [
                Cost(*await sides.of_ours({VARIABLE: link}, "rank"))
                for _ in range(bench.scale.rounds)
            ]
        rows += [
            alone(f"{what}: memory", [cost.peak_mib for cost in results], unit="MiB", aim=AIM),
            alone(f"{what}: CPU time", [cost.cpu_s for cost in results]),
        ]
    return rows


def _answers(directory: Path, chunks: int, files: int) -> Answers:
    (file := directory / "chunk.jsonl").write_bytes(CHUNK)
    template = build_index(LocalStore(file), Parsing(chunk_bytes=2 * len(CHUNK)))
    index = replace(
        template,
        names=[
            f"crawl/2024-10/train/part-{number:07}-of-{files:07}.jsonl" for number in range(files)
        ],
        files=template.files.repeat(files),
        chunks=template.chunks.repeat(chunks),
    )
    index.chunks["file"], places = np.divmod(np.arange(chunks), chunks // files)
    index.chunks["offset"] = places * len(CHUNK)
    index.chunks["hash"] = np.frombuffer(
        np.random.default_rng(0).bytes(chunks * HASH_BYTES), f"V{HASH_BYTES}"
    )
    index.files["size_bytes"] = chunks // files * len(CHUNK)
    version = DatasetVersion(
        project="default",
        name="large",
        version=1,
        url="s3://large/",
        format=index.summary.format,
        digest=index.digest,
        index="",
        extent=index.extent,
    )
    pinned = PinnedDataset(dataset=version, lanes=lanes_for(index.extent, workers=RANKS))
    return {
        wire.Pinned: msgspec.msgpack.encode([pinned]),
        wire.IndexOf: encode(index),
        wire.Fetch: CHUNK,
    }


@contextmanager
def _node(responses: Answers) -> Iterator[str]:
    """Run a mock node with canned responses, and yield the value of the environment variable that points to it."""

    class Handler(socketserver.BaseRequestHandler):
        def handle(self) -> None:
            with suppress(ConnectionError):
                while True:
                    envelope, _ = wire.receive(self.request, wire.Envelope)
                    wire.send(self.request, wire.Reply(), responses[type(envelope.question)])

    with (
        tempfile.TemporaryDirectory() as short,  # the path of a socket has a limit
        socketserver.ThreadingUnixStreamServer(path := f"{short}/data", Handler) as server,
    ):
        (serving := threading.Thread(target=server.serve_forever)).start()
        try:
            yield msgspec.json.encode(Address(path, "job", "stand-in")).decode()
        finally:
            server.shutdown()
            serving.join()

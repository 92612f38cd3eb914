"""Nodes that keep trees for each other over links in memory, with a clock that tests turn."""

from __future__ import annotations

import random
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

from msgspec.structs import replace

from distroml.consensus.transport.frames import Channel
from distroml.model import FolderPart, Job, KeptFolder, trees
from distroml.model.trees import Entry, Tree
from distroml.runtime.checkpoint.replicas.service import ReplicaService
from distroml.runtime.storage.blobs import wire
from distroml.runtime.storage.blobs.local.directory import BlobDirectory
from distroml.runtime.storage.blobs.service import Blobs
from distroml.runtime.storage.peers.messages import CHUNK_BYTES
from distroml.runtime.storage.stores.opening import Stores
from distroml.spec import Checkpointing, JobSpec
from tests.runtime.checkpoint.replicas.world import FakeLinks, Network, World, flip
from tests.runtime.checkpoint.shards import JOB

LARGE = random.Random(1).randbytes(12 * CHUNK_BYTES + 17)
FILES = {"train.py": b"print('hello')\n", "empty": b"", "out/model.pt": LARGE}


def tree_with(files: Mapping[str, bytes], *more: Entry) -> Tree:
    entries = [
        Entry(path=path, blob=trees.name_of(data), size_bytes=len(data))
        for path, data in files.items()
    ]
    return trees.tree_of([*entries, *more])


def upload_of(*contents: bytes) -> bytes:
    return b"".join(trees.blob_header(trees.name_of(data), len(data)) + data for data in contents)


class BlobWorld(World):
    """Rounds of upkeep and collection are the test's to make."""

    def __init__(
        self, root: Path, voters: str = "abc", learners: str = "", **checkpointing: Any
    ) -> None:
        super().__init__(root, voters, learners)
        self.wires = Network(self.voters, Channel.BLOBS, wire.decode)
        self.blobs: dict[str, Blobs] = {}
        self.now_s = 0.0
        self.on_confirm: Callable[[], object] = lambda: None
        self.change(spec=JobSpec(script="train.py", checkpointing=Checkpointing(**checkpointing)))

    async def __aenter__(self) -> BlobWorld:
        await super().__aenter__()
        return self

    @property
    def job(self) -> Job:
        return self.state.jobs[JOB]

    def start(self, name: str) -> ReplicaService:
        copies = super().start(name)
        links = self.wires.links[name] = FakeLinks(name, self.wires)
        self.wires.down.discard(name)
        blobs = self.blobs[name] = Blobs(
            node=name,
            voters=self.voters,
            directory=self.disk(name).root,
            links=links,
            stores=Stores(self.root / name),
            state=lambda: self.state,
            neighbours=copies.neighbours,
            leads=lambda: name == self.leader,
            confirm=self._confirm,
            monotonic=lambda: self.now_s,
        )
        blobs.exchange.start(blobs)
        return copies

    async def stop(self, name: str) -> None:
        self.wires.cut(name)
        await self.blobs.pop(name).stop()
        await super().stop(name)

    async def _confirm(self) -> None:
        self.on_confirm()

    def disk(self, node: str) -> BlobDirectory:
        return BlobDirectory(self.root / node / "blobs")

    def write(self, nodes: str, files: Mapping[str, bytes], *more: Entry) -> str:
        """Put a tree on these disks as a worker would; its name."""
        for node in nodes:
            self.disk(node).put_many(list(files.values()))
            name = self.disk(node).put_tree(tree_with(files, *more))
        return name

    async def save(self, node: str, files: Mapping[str, bytes]) -> str:
        """Write, spread and commit."""
        name = self.write(node, files)
        await self.blobs[node].spread(name, self.job)
        self.commit_folder(name)
        return name

    def commit_folder(self, tree: str) -> None:
        part = FolderPart(node="a", node_rank=0, sequence=1, tree=tree)
        self.change(folder=KeptFolder(parts=(part,)))

    def change(self, **fields: Any) -> None:
        self.state = replace(self.state, jobs={JOB: replace(self.job, **fields)})
        for blobs in self.blobs.values():
            blobs.on_applied(JOB)

    def damage(self, node: str, data: bytes) -> None:
        flip(self.disk(node).path(trees.name_of(data)), 3)

    def having(self, *contents: bytes) -> str:
        """Running nodes whose disks have all of these, every byte as it should be."""

        def has(node: str, data: bytes) -> bool:
            return self.disk(node).read_part(trees.name_of(data), 0, len(data) + 1) == data

        return "".join(n for n in sorted(self.blobs) if all(has(n, data) for data in contents))

    def record_reads(self) -> list[wire.Read]:
        reads = []

        def note(sender: str, target: str, message: wire.Message) -> wire.Message:
            if isinstance(message, wire.Read):
                reads.append(message)
            return message

        self.wires.tamper = note
        return reads

    async def collect(self, over_s: float) -> None:
        """All nodes look for garbage now, and again after so long."""
        for pause_s in (0.0, over_s):
            self.now_s += pause_s
            for blobs in self.blobs.values():
                await blobs.collector.clean_disk()
                await blobs.collector.clean_stores()

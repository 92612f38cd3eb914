"""Real datasets on a node in memory."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from distroml.model.datasets.dataset import DatasetVersion, Parsing
from distroml.node.services.dataset_previews import Previews
from distroml.runtime.datasets.indexing.build import build_index
from distroml.runtime.datasets.registry.indexes import Indexes
from distroml.runtime.datasets.stores.direct import DirectSupply
from distroml.runtime.datasets.stores.interface import Supply
from distroml.runtime.datasets.stores.opening import open_store
from distroml.runtime.storage.blobs.service import Blobs
from tests.consensus.dataset_commands import indexed, register
from tests.http.node import MemoryNode


class LocalDatasets(Indexes):
    """Implements ``http.services.Datasets`` for files on this machine."""

    def __init__(self, blobs: Blobs) -> None:
        super().__init__(blobs)
        self.preview = Previews(self.index, self.supply).preview

    def supply(self, version: DatasetVersion) -> Supply:
        return DirectSupply(open_store(version.url))


async def plant(node: MemoryNode, blobs: Blobs, directory: Path, **order: Any) -> str:
    """Register the files in a directory as the cluster would; the id of the task's job."""
    node.datasets = LocalDatasets(blobs)
    index = build_index(open_store(directory.as_uri()), order.get("parsing", Parsing()))
    found = indexed(
        url=directory.as_uri(),
        format=index.summary.format,
        digest=index.digest,
        index=await node.datasets.store(index),
        extent=index.extent,
        skipped=index.summary.skipped,
    )
    return register(node.apply, found, **order)

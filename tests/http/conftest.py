from __future__ import annotations

from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from distroml.node.services.job_files import JobFiles
from distroml.runtime.storage.blobs.uploads import Uploads
from tests.http.node import Api, MemoryNode, served
from tests.runtime.storage.blobs.world import BlobWorld


@pytest.fixture
def node() -> MemoryNode:
    node = MemoryNode()
    node.register("a")
    return node


@pytest.fixture
async def api(node: MemoryNode) -> AsyncIterator[Api]:
    async with served(node) as api:
        yield api


@pytest.fixture
async def world(node: MemoryNode, tmp_path: Path) -> AsyncIterator[BlobWorld]:
    """The disks of three nodes, of which the served one is a."""
    async with BlobWorld(tmp_path) as world:
        node.uploads, node.job_files = Uploads(world.blobs["a"]), JobFiles(world.blobs["a"])
        yield world

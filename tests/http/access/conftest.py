from __future__ import annotations

from pathlib import Path

import pytest

from tests.http.access.rules import MARKER
from tests.http.access.tenants import Tenants
from tests.http.node import Api
from tests.runtime.storage.blobs.world import BlobWorld


@pytest.fixture
async def tenants(
    api: Api, world: BlobWorld, tmp_path: Path, tmp_path_factory: pytest.TempPathFactory
) -> Tenants:
    tenants = Tenants(api, world, tmp_path)
    await tenants.plant_dataset(world, tmp_path_factory.mktemp(MARKER))
    return tenants

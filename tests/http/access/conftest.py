from __future__ import annotations

from pathlib import Path

import pytest

from tests.http.access.tenants import Tenants
from tests.http.node import Api
from tests.runtime.blobs.world import BlobWorld


@pytest.fixture
async def tenants(api: Api, world: BlobWorld, tmp_path: Path) -> Tenants:
    return Tenants(api, world, tmp_path)

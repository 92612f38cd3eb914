"""The S3 server and proxy of checkpoints, where each test has a prefix of its own, and a hub."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from distroml.runtime.datasets.stores.hub import client as hub_client
from tests.runtime.datasets.cache.server.hub_server import Hub, running_hub
from tests.runtime.storage.stores.conftest import aws, one_proxy, proxy, s3_server

__all__ = ["aws", "hub", "one_proxy", "proxy", "s3_server"]


@pytest.fixture
def hub(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Iterator[Hub]:
    with running_hub() as hub:
        for name, value in hub.environment(tmp_path / "huggingface").items():
            monkeypatch.setenv(name, value)
        monkeypatch.delenv("HF_TOKEN_PATH", raising=False)
        monkeypatch.setenv("DISTROML_CACHE_DIR", str(tmp_path / "cache"))
        monkeypatch.setattr(hub_client, "FIRST_PAUSE_S", 0.0)
        monkeypatch.setattr(hub_client, "_held_until_s", {})
        yield hub

from __future__ import annotations

import os
from collections.abc import Iterator

import pytest

from tests.node.collector import Collector


@pytest.fixture
def collector(monkeypatch: pytest.MonkeyPatch) -> Iterator[Collector]:
    for name in [name for name in os.environ if name.startswith("OTEL_")]:
        monkeypatch.delenv(name)
    made = Collector()
    yield made
    made.close()

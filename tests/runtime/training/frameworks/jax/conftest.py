from __future__ import annotations

from collections.abc import Iterator

import pytest

from tests.runtime.training.frameworks.preloaded import preloaded
from tests.warm import client


@pytest.fixture(scope="package")
def warm_address() -> Iterator[str]:
    with preloaded(f"{__package__}.imported", {"JAX_PLATFORMS": "cpu"}) as address:
        yield address


@pytest.fixture
def jax_imported(warm_address: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """Agents and clusters that are made from now on fork their workers from that process."""
    monkeypatch.setenv(client.ADDRESS, warm_address)


@pytest.fixture
def quick_compiler(monkeypatch: pytest.MonkeyPatch) -> None:
    """For the processes that a test starts, since compiling is most of their time."""
    monkeypatch.setenv("JAX_DISABLE_MOST_OPTIMIZATIONS", "1")

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path

import pytest

from tests.runtime.training.frameworks.preloaded import preloaded, run_forked
from tests.warm import client


@pytest.fixture(scope="package")
def warm_address() -> Iterator[str]:
    with preloaded("keras", {"KERAS_BACKEND": "tensorflow"}) as address:
        yield address


@pytest.fixture
def keras_imported(warm_address: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """Agents and clusters that are made from now on fork their workers from that process."""
    monkeypatch.setenv(client.ADDRESS, warm_address)


@pytest.fixture(scope="package")
def run_with_keras(warm_address: str) -> Callable[..., str]:
    """``run_forked`` for a module of this folder."""
    return partial(run_forked, warm_address, Path(__file__).parent)

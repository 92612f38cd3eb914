"""What is covered is decided before the ranks meet."""

from __future__ import annotations

import pytest

import distroml
from distroml.runtime.script.inside.fronts.frameworks.shared.sharding import library_in


def test_outside_of_recovery_in_place_epochs_are_a_range() -> None:
    assert (distroml.epochs(3), distroml.epochs(1, 3)) == (range(3), range(1, 3))


def test_the_library_that_shards_is_named(monkeypatch: pytest.MonkeyPatch) -> None:
    assert library_in({"fsdp_plugin": None}) is None
    assert library_in({"deepspeed_plugin": object()}) == "DeepSpeed"
    monkeypatch.setenv("ACCELERATE_USE_FSDP", "true")
    assert library_in({}) == "FSDP"

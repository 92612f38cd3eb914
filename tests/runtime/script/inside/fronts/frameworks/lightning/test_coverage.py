"""What is covered is decided from classes, settings and methods."""

from __future__ import annotations

import sys
from types import SimpleNamespace
from typing import Any

import pytest
from torch.utils.data import DataLoader

from distroml.model.layout.obstacles import Obstacle
from distroml.runtime.script.inside import controller
from distroml.runtime.script.inside.fronts.frameworks import lightning
from distroml.runtime.script.inside.fronts.frameworks.lightning.coverage import (
    why_not_data,
    why_not_trainer,
)

pytestmark = pytest.mark.frameworks


def one(*classes: str, **members: object) -> Any:
    """An object of the last class, which derives from those before it."""
    kind: type = SimpleNamespace
    for name in classes:
        kind = type(name, (kind,), {})
    return kind(**members)


def reason_against(**members: object) -> str | None:
    usual = {
        "strategy": one("DDPStrategy", _start_method="popen"),
        "_val_check_time_interval": None,
        "callbacks": [],
        "world_size": 2,
    }
    obstacle = why_not_trainer(one(**usual | members))
    return obstacle and str(obstacle)


def test_a_trainer_that_is_not_covered_is_told_why() -> None:
    assert reason_against() is None
    assert reason_against(strategy=one("FSDPStrategy")) is None
    assert "XLAStrategy" in reason_against(strategy=one("XLAStrategy"))
    assert "spawn" in reason_against(strategy=one("DDPStrategy", _start_method="spawn"))
    assert "time" in reason_against(_val_check_time_interval=60)
    assert "Own" in reason_against(callbacks=[one("LearningRateFinder", "Own")])


def test_loaders_that_cycle_are_not_covered() -> None:
    def reason(mode: str, *lengths: int) -> Obstacle | None:
        loaders = [DataLoader(range(length)) for length in lengths]
        return why_not_data(one(combined_loader=one(_mode=mode, flattened=loaders)))

    assert reason("max_size_cycle", 3, 3) is reason("min_size", 3, 4) is None
    assert "different lengths" in str(reason("max_size_cycle", 3, 4))


def test_a_release_that_lacks_methods_falls_back_once_a_trainer_is_made(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    class Trainer:
        def __init__(self) -> None: ...

    package = SimpleNamespace(__version__="2.60.0")
    monkeypatch.setitem(sys.modules, "pytorch_lightning", package)
    monkeypatch.setitem(sys.modules, "pytorch_lightning.trainer", SimpleNamespace(Trainer=Trainer))
    reasons: list[str] = []
    monkeypatch.setattr(controller, "fall_back", lambda obstacle: reasons.append(str(obstacle)))
    lightning.install("pytorch_lightning")
    assert not reasons
    Trainer()
    (reason,) = reasons
    assert reason.startswith("pytorch_lightning 2.60.0 lacks Trainer._run, ")

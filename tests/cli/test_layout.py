"""``distroml job`` shows a job's strategy and who holds its pieces."""

from __future__ import annotations

import msgspec
import pytest

from distroml.cli.commands.jobs import show_job
from distroml.http.views.layouts import layout_view
from distroml.spec import Distributed
from tests.cli.api import job
from tests.runtime.coordinator.scenes import Scene


def test_strategy_warning_and_pieces_are_shown(capsys: pytest.CaptureFixture[str]) -> None:
    scene = Scene("a", slots=3).running(*"aaa", distributed=Distributed(strategy="fsdp"))
    layout = msgspec.to_builtins(layout_view(scene.job()))
    workers = [{"rank": 0, "node": "a", "pid": 7, "phase": "TRAINING", "step": 9}]
    show_job(job("job-1") | {"layout": layout, "workers": workers})
    shown = " ".join(capsys.readouterr().out.split())
    assert "strategy fsdp mesh shard 3 warning pieces of its state have all copies on" in shown
    assert shown.endswith("PIECES 0 a 7 TRAINING 9 0, 2")

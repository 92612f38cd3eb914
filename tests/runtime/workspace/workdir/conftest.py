from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator
from dataclasses import replace
from pathlib import Path

import pytest

from distroml.runtime.control.worker_side import console
from distroml.runtime.workspace.workdir.backup import copier, watching
from tests.runtime.workspace.workdir.world import World


@pytest.fixture
def world(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[World]:
    for pause in ("COMMIT_EVERY_S", "IDLE_POLL_S", "RETRY_S"):
        monkeypatch.setattr(watching, pause, 0.05)
    monkeypatch.setattr(watching, "CONFIRMATION", replace(watching.CONFIRMATION, first_s=0.05))
    monkeypatch.setattr(copier, "EVERY_S", 0.05)
    with contextlib.closing(World(tmp_path)) as made:
        yield made


@pytest.fixture
def said(tmp_path: Path) -> Iterator[Callable[[], str]]:
    """The job's log so far."""
    path = tmp_path / "said"
    with path.open("ab") as file:
        console.attach(file.fileno())
        yield path.read_text
        console.attach(console.STDOUT)

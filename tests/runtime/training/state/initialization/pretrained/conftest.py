from __future__ import annotations

import pytest


@pytest.fixture(autouse=True)
def log(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """The lines that the job's log gets."""
    lines: list[str] = []
    monkeypatch.setattr(
        "distroml.runtime.training.state.initialization.weights_file.say", lines.append
    )
    return lines

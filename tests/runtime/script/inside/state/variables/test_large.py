"""A variable that is too large for each step's budget is in a snapshot all the same."""

from __future__ import annotations

from collections import deque
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest
import torch

from distroml.runtime.script.inside import log
from distroml.runtime.script.inside.state.capture import pickling
from distroml.runtime.script.inside.state.variables import readers
from distroml.runtime.script.inside.state.variables.carried import Variables
from distroml.runtime.training.state.values.variables.encoding import encode

BUFFERS = {
    "tensors": lambda: [torch.full([2], at) for at in range(300)],
    "dicts": lambda: [{"at": at} for at in range(2000)],
    "deque": lambda: deque(([at] for at in range(2000)), maxlen=2000),
    "ring": lambda: np.zeros((2000, 100)),
}


def add_to(buffer: Any, step: int) -> None:
    if isinstance(buffer, deque):
        buffer.append([-step])
    else:
        buffer[step] = torch.full([2], -step) if torch.is_tensor(buffer[0]) else -step


def started(kind: str) -> tuple[Any, Variables]:
    script = SimpleNamespace(buffer=BUFFERS[kind]())
    return script, Variables(lambda: {"script": script})


@pytest.mark.parametrize("kind", BUFFERS)
@pytest.mark.parametrize("limit", ["MAX_STEP_US", "MAX_READ_US"])
@pytest.mark.parametrize("scans_each_step", [False, True])
def test_a_changing_buffer_is_restored_twice(
    monkeypatch: pytest.MonkeyPatch, kind: str, limit: str, scans_each_step: bool
) -> None:
    risks = []
    monkeypatch.setattr(log, "at_risk", lambda _, risk: risks.append(risk.reason if risk else ""))
    monkeypatch.setattr(readers, limit, 100)
    script, variables = started(kind)
    variables.scan(is_thorough=True)
    for first in (1, 7):
        for step in range(first, first + 6):
            add_to(script.buffer, step)
            if scans_each_step:
                variables.scan(is_thorough=False)
            if step % 2 == 0:
                variables.scan(is_thorough=True)
                state = pickling.dumps(variables.state_dict())
        expected = encode(script.buffer).digest()
        script, variables = started(kind)
        variables.load_state_dict(pickling.loads(state))
        assert encode(script.buffer).digest() == expected
    assert not any(risks)


def test_a_huge_dataset_is_not_copied(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(readers, "MAX_READ_US", 100)
    _, variables = started("dicts")
    for _ in range(2):
        variables.scan(is_thorough=True)
    assert not variables.state_dict()["logs"]

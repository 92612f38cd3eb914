"""The probe's own tests notice a single wrong value. ``tests/integration/test_gpu_health.py`` runs the whole probe."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest
import torch

from distroml.runtime.worker import gpu_probe


@pytest.mark.parametrize(
    ("check", "method"),
    [(gpu_probe.check_arithmetic, "cpu"), (gpu_probe.check_memory, "bitwise_xor_")],
)
def test_one_wrong_value_fails_the_probe(
    check: Callable[[str], None], method: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(gpu_probe, "BLOCK_BYTES", 1024)
    check("cpu")
    sound = getattr(torch.Tensor, method)

    def faulty(*arguments: Any) -> torch.Tensor:
        result = sound(*arguments)
        result.view(-1)[5] += 1
        return result

    monkeypatch.setattr(torch.Tensor, method, faulty)
    with pytest.raises(gpu_probe.WrongAnswer, match=r"^1 "):
        check("cpu")

"""The probe's own tests notice a single wrong value. ``tests/integration/test_gpu_health.py`` runs the whole probe."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest
import torch

from distroml.runtime.accelerators.health.probing import Stage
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


@pytest.mark.parametrize(
    ("error", "stage"),
    [
        ("CUDA error: unknown error", Stage.FAILED),
        ("CUDA error: out of memory", Stage.UNABLE),
        ("CUDA error: CUDA-capable device(s) is/are busy or unavailable", Stage.UNABLE),
        ("CUDA unknown error - this may be due to an incorrectly set up environment", Stage.UNABLE),
        ("CUDA driver initialization failed, you might not have a CUDA gpu.", Stage.UNABLE),
        ("No CUDA GPUs are available", Stage.UNABLE),
    ],
)
def test_a_driver_that_does_not_start_is_not_the_fault_of_one_gpu(error: str, stage: Stage) -> None:
    assert gpu_probe.of_error(RuntimeError(error))[0] is stage

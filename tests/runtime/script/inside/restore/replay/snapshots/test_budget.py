"""Snapshots take at most 3 % of a step of 7B parameters in bfloat16, by the bytes, launches and waits counted on the stand-in."""

from __future__ import annotations

import json
from pathlib import Path

import pytest
import torch

from distroml.runtime.script.inside.restore.replay.snapshots.fingerprint import SAMPLED_ELEMENTS
from tests.runtime.script.inside.restore.replay.snapshots import counted_step
from tests.standin import Host
from tests.standin.running import run_on

pytestmark = pytest.mark.integration

PARAMETERS, TOKENS_PER_GPU, FLOPS = 7e9, 8192, 400e12
STEP_S = 6 * PARAMETERS * TOKENS_PER_GPU / FLOPS
TO_HOST_BYTES_PER_S, LAUNCH_S, WAIT_S = 25e9, 10e-6, 100e-6


def test_only_the_weights_are_copied_and_beside_the_step(tmp_path: Path) -> None:
    counts = json.loads(run_on(Host(tmp_path, 1), counted_step.__name__))
    assert counts["side_bytes"] == counts["weight_bytes"]
    # These do not grow with the width: three samples of the weights and of two moments, each gathered and fetched.
    sampled_bytes = 3 * 3 * counted_step.TENSORS * SAMPLED_ELEMENTS * torch.float32.itemsize
    assert counts["own_bytes"] <= 2 * sampled_bytes
    assert counts["device_bytes"] <= sampled_bytes
    copy_s = counts["side_bytes"] / counts["weight_bytes"] * 2 * PARAMETERS / TO_HOST_BYTES_PER_S
    cost_s = (
        max(0, copy_s - STEP_S)
        + counts["own_bytes"] / TO_HOST_BYTES_PER_S
        + (counts["own_launches"] + counts["side_launches"]) * LAUNCH_S
        + counts["waits"] * WAIT_S
    )
    assert cost_s <= 0.03 * STEP_S, counts

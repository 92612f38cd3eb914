"""Batches and weights on a GPU are compared without a wait, and the weights only if its kernels are deterministic."""

import re

import pytest

from tests.standin import Host
from tests.standin.running import run_on

pytestmark = pytest.mark.integration


def test_a_resume_on_a_gpu_is_verified_without_a_wait(tmp_path):
    printed = run_on(Host(tmp_path, 1), f"{__package__}.on_device")
    assert re.findall(r"waited (\d+)", printed) == ["0"] * 6
    same, other, inexact = re.findall("the resume from step 7 (.*)", printed)
    assert same.endswith("1 batch of step 8 and the weights after the next step on all ranks")
    assert "batch 7 of the loader (in [0] and 1 more)" in other
    assert "'model.0' of the weights after step 8" in other
    assert "1 batch of step 8 on all ranks; weights are not compared" in inexact

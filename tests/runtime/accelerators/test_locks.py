"""The lock by which a process has a GPU to itself."""

import os
from pathlib import Path

import pytest

from distroml.errors import DistroMLError
from distroml.runtime.accelerators.locks import claim


@pytest.mark.parametrize("assigned", ["GPU-1234", "MIG-1234"])
def test_an_assigned_gpu_has_the_lock_that_a_worker_claims_by_torchs_name(
    tmp_path: Path, assigned: str
) -> None:
    held = claim(tmp_path, ["1234"])
    try:
        with pytest.raises(DistroMLError, match="has been taken"):
            claim(tmp_path, [assigned], timeout_s=0.0)
    finally:
        os.close(held.descriptor)


def test_a_mig_instance_can_be_locked_by_the_name_that_old_drivers_give_it(tmp_path: Path) -> None:
    os.close(claim(tmp_path, ["MIG-GPU-1234/7/0"]).descriptor)

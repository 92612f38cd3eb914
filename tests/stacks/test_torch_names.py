"""Each stack's torch has the names and parameters that the source uses, also in code that only runs on GPUs."""

from __future__ import annotations

import json
import os
import subprocess
from functools import cache

import pytest

from tests.stacks.environments import ROOT, STACKS
from tests.stacks.torch_names import Use, problem_of, uses_in

NAMESAKES = {
    "torch.Tensor.index",
    *(f"torch.distributed.ProcessGroup.{name}" for name in ("get_backend", "reconfigure")),
    *(f"torch.distributed.ProcessGroupGloo.{name}" for name in ("merge", "reconfigure", "split")),
    "torch.distributed.Work.timeout",
    # The source uses these on a ``ProcessGroup`` and on NCCL's backend, which have long had them.
    "torch.distributed.ProcessGroupGloo.bound_device_id",
    "torch.distributed.ProcessGroupGloo.get_error",
    # Beside torch_compat's own name, only an override uses these, to pass on a call that torch or the script has made.
    "torch.distributed.ProcessGroup.set_timeout",
    "torch.distributed.ProcessGroupGloo.set_timeout",
    "torch.distributed.ProcessGroupGloo.resume",
    "torch.distributed.TCPStore.barrier",
}
"""Recent methods of torch that the source does not use, although it uses others of the same name."""
OF_GPU_BUILDS = {"torch.distributed.ProcessGroupNCCL", "torch.distributed.ProcessGroupNCCL.Options"}
"""The names that the stacks lack as builds for CPUs. The source uses them only for a group that has NCCL."""


@cache
def uses_in_package() -> list[Use]:
    sources = (
        one.read_text() for top in ("distroml", "examples") for one in (ROOT / top).rglob("*.py")
    )
    uses = {use for source in sources if "torch" in source for use in uses_in(source)}
    return sorted(use for use in uses if use.name not in NAMESAKES | OF_GPU_BUILDS)


@pytest.mark.integration("oldest")
@pytest.mark.parametrize("name", STACKS)
def test_the_source_uses_nothing_that_a_stack_lacks(name: str) -> None:
    problems = subprocess.check_output(
        [STACKS[name].python(), "-m", "tests.stacks.torch_names"],
        input=json.dumps(uses_in_package()),
        env=os.environ | STACKS[name].variables(),
        text=True,
    )
    assert problems == "", (
        f"add a fallback to torch_compat.py, or list a namesake above:\n{problems}"
    )


@pytest.mark.parametrize(
    ("source", "problem"),
    [
        ("from torch import optim as o; o.Absent", "torch.optim.Absent is missing"),
        ("from torch.nn import Absent", "torch.nn.Absent is missing"),
        ("import torch.nn; torch.nn.Linear(1, 1, absent=1)", "keyword argument 'absent'"),
        ("import torch; torch.manual_seed(1, 2)", "too many positional arguments"),
    ],
)
def test_a_planted_use_is_found(source: str, problem: str) -> None:
    (found,) = filter(None, map(problem_of, uses_in(source)))
    assert problem in found


def test_a_method_counts_whatever_it_is_called_on() -> None:
    assert Use("torch.distributed.ProcessGroup.allreduce") in uses_in("self.line.allreduce([x])")

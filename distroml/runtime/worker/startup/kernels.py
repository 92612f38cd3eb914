"""Configures torch for deterministic results, and explains the errors that this can cause."""

from __future__ import annotations

import re
from collections.abc import Iterator
from contextlib import contextmanager

import torch

from distroml.errors import InvalidSpec
from distroml.spec.gpus import OTHER_KERNELS

_REFUSAL = re.compile(
    r"(?P<operation>[^\n]{1,100}?) does not have a deterministic implementation"
    r"|is not deterministic because it uses CuBLAS"
)
"""Torch's error messages for nondeterministic kernels, from ``aten/src/ATen/Context.cpp``."""


def configure_torch(threads: int, *, is_strict: bool) -> None:
    """Configure torch for bitwise reproducible results on ``threads`` cores.

    Args:
        is_strict: whether nondeterministic kernels raise. If not, torch only warns, and keeps the nondeterministic
            backward pass of attention on GPUs.
    """
    torch.set_num_threads(threads)
    torch.use_deterministic_algorithms(True, warn_only=not is_strict)
    # else each torch.empty is filled, which costs a write of all memory it hands out
    torch.utils.deterministic.fill_uninitialized_memory = False


def choose_math_kernels() -> None:
    """Have MKL choose its kernels for functions such as ``tanh`` before several threads call them at once.

    MKL 2024.2 briefly publishes a wrong type of processor during its first call. On Intel's, a thread that reads it computes
    with a kernel of low precision (https://github.com/pytorch/pytorch/issues/188792).
    """
    if torch.get_num_threads() > 1:
        torch.ones(1, dtype=torch.float32, device="cpu").tanh()


@contextmanager
def explaining_refusals(*, is_strict: bool) -> Iterator[None]:
    """Convert torch's errors about nondeterministic kernels to ``InvalidSpec``, with advice for the job.

    Torch's own advice is to change a call that the user has not made.
    """
    try:
        yield
    except RuntimeError as error:
        match = _REFUSAL.search(str(error)) if is_strict else None
        if match is None:
            raise
        what = "cuBLAS is not deterministic with this CUBLAS_WORKSPACE_CONFIG. Leave that out"
        if match["operation"]:
            what = (
                f"Torch has no deterministic kernel for {match['operation']}. Use another operation"
            )
        raise InvalidSpec(
            f"{what}, or {OTHER_KERNELS} and accept that a failure may change the result's bits.",
            field="resources.deterministic_kernels",
        ) from error

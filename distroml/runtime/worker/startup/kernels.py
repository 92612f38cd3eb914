"""Has torch compute the same bits each time, and explains where it cannot."""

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
"""From ``aten/src/ATen/Context.cpp``."""


def configure_torch(threads: int, *, is_strict: bool) -> None:
    """Configure torch for bitwise reproducible results on ``threads`` cores.

    Args:
        is_strict: else it only warns, and keeps the nondeterministic backward pass of attention on GPUs.
    """
    torch.set_num_threads(threads)
    torch.use_deterministic_algorithms(True, warn_only=not is_strict)
    # else each torch.empty is filled, which costs a write of all memory it hands out
    torch.utils.deterministic.fill_uninitialized_memory = False


@contextmanager
def explaining_refusals(*, is_strict: bool) -> Iterator[None]:
    """Torch's own advice is to change a call that the user has not made.

    Raises:
        InvalidSpec: in place of torch's refusal of a kernel.
    """
    try:
        yield
    except RuntimeError as error:
        found = _REFUSAL.search(str(error)) if is_strict else None
        if found is None:
            raise
        what = "cuBLAS is not deterministic with this CUBLAS_WORKSPACE_CONFIG. Leave that out"
        if found["operation"]:
            what = (
                f"Torch has no deterministic kernel for {found['operation']}. Use another operation"
            )
        raise InvalidSpec(
            f"{what}, or {OTHER_KERNELS} and accept that a failure may change the result's bits.",
            field="resources.deterministic_kernels",
        ) from error

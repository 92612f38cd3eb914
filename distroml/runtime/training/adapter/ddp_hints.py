"""Error hints for DDP code left in an adapter, where PyTorch's advice to create a process group is wrong."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from distroml.errors import DistroMLError
from distroml.runtime.control.worker_side.error_text import summary_of

_SIGNS = (
    "Default process group has not been initialized",
    "Error initializing torch.distributed using env://",
)


@contextmanager
def explaining_ddp_leftovers() -> Iterator[None]:
    """Replace errors about PyTorch's default process group with an explanation that applies to adapters."""
    try:
        yield
    except (ValueError, RuntimeError) as error:
        if not any(sign in summary_of(error) for sign in _SIGNS):
            raise
        raise DistroMLError(
            "An adapter has no torch process group: DistroML connects the workers, distributes the samples and averages "
            "the gradients. Leave out init_process_group, DistributedDataParallel and DistributedSampler, and use the argument "
            "'dist' in place of torch.distributed. Or run the DDP script as it is: distroml submit -- python train.py"
        ) from error

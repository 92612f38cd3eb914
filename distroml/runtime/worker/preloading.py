"""Imports all that workers need, once, in the process that they are forked from; and says why that cannot be done."""

from __future__ import annotations

import weakref

from distroml.lacking import advice
from distroml.runtime.control.error_text import clip, summary_of

MAX_REASON_BYTES = 300
"""Kept short, because it is in every report of the node."""


def preload() -> None:
    """Import everything a worker needs, so that its first step does not wait for an import, nor finds a broken one."""
    # Named singly: torch imports these on first use only (optimizers reach for _dynamo).
    import torch
    import torch._dynamo
    import torch.distributed
    import torch.optim
    import torch.utils.data
    import zstandard  # noqa: F401

    import distroml.runtime.script.entry
    import distroml.runtime.worker.entry  # noqa: F401
    from distroml.runtime.training.strategies.choosing import preload_strategies

    preload_strategies()
    torch.set_num_threads(1)
    torch.manual_seed(0)
    disown_finalizers()


def disown_finalizers() -> None:
    """Keep workers from running the finalizers that have been registered so far.

    A worker runs exit handlers: it must not undo what others share, and torch's take half a second to forget its operators.
    """
    for finalizer in list(weakref.finalize._registry):  # type: ignore[attr-defined]
        finalizer.atexit = False


def why_unfit(error: BaseException) -> str:
    """A one-line explanation of an error from ``preload``."""
    return advice(error) or clip(" ".join(summary_of(error).split()), MAX_REASON_BYTES)

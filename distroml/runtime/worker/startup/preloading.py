"""Imports all that workers need, once, in the process that they are forked from; and reports why that cannot be done."""

from __future__ import annotations

import ast
import sys
import weakref

from distroml.common.missing_packages import advice
from distroml.runtime.control.worker_side.error_text import clip, summary_of

MAX_REASON_BYTES = 300
"""The size limit of a failure reason, which is included in every report of the node."""


def preload_for_scripts() -> None:
    """Import the modules that script workers and starter processes need, which excludes PyTorch and NumPy."""
    import distroml.runtime.script.worker.entry
    import distroml.runtime.worker.startup.stacks.starter  # noqa: F401


def preload() -> str:
    """Import the modules that adapter workers need, so that a first step neither waits for an import nor fails on one.

    Return a warning about the installed PyTorch, or '' if there is none. A missing private API fails only the jobs that
    need it.
    """
    import torch
    import zstandard  # noqa: F401

    import distroml.runtime.worker.entry  # noqa: F401
    from distroml.runtime.training import torch_compat
    from distroml.runtime.training.strategies.registry import preload_strategies
    from distroml.runtime.worker.startup.warming import warm_up

    ast.unparse(ast.Pass())  # its first call imports its code
    torch_compat.import_compiler()
    preload_strategies()
    torch.set_num_threads(1)
    # Workers inherit what the probe has found, and what it has imported: torch.distributed.pipelining.
    warning = torch_compat.warning()
    torch.manual_seed(0)
    warm_up()
    disown_finalizers()
    return warning


def disown_finalizers() -> None:
    """Keep workers from running the finalizers that have been registered so far.

    A worker runs exit handlers: it must not undo what others share, and torch's take half a second to unregister its operators.
    """
    for finalizer in list(weakref.finalize._registry):  # type: ignore[attr-defined]
        finalizer.atexit = False


def why_unfit(error: BaseException) -> str:
    """Return a one-line explanation of an error from ``preload``."""
    reason = advice(error) or clip(" ".join(summary_of(error).split()), MAX_REASON_BYTES)
    # Not imported here: its import may be the one that failed.
    torch_compat = sys.modules.get("distroml.runtime.training.torch_compat")
    warning = torch_compat.warning() if torch_compat else ""
    return f"{reason}; {warning}" if warning else reason

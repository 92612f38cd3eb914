"""Does in the forkserver, once, what each new worker would otherwise do while the other ranks wait for it.

Nothing here computes with tensors: math libraries read their variables at their first use, and a job may set those.
"""

from __future__ import annotations

from functools import cache

from torch.autograd.profiler import record_function

from distroml.common.decoders import MsgpackDecoder
from distroml.common.host.memory import huge_pages
from distroml.runtime.control.messages import ToWorker
from distroml.runtime.training.loop.run_state import RunControl
from distroml.runtime.training.recovery.state_transfer import Contents, Tensors


@cache
def warm_up() -> None:
    """Build message decoders, trigger lazy imports and switch to huge pages. Call this after all imports."""
    for kind in (ToWorker, Contents, Tensors, RunControl):
        MsgpackDecoder(kind)  # the classes keep their evaluated annotations
    with record_function("warm_up"):  # optimizers use it, and its first use imports a module
        pass
    huge_pages.collapse_own_memory()

"""An adapter that loses a rank at a step boundary, and prints what each rank does until it has completed the next step."""

from __future__ import annotations

import gc
import os
import signal
import sys
import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

from distroml.runtime.training.adapter.builtin.adapter import BuiltinAdapter
from distroml.runtime.training.communication.backends import shared_memory
from distroml.runtime.training.step.dist import Dist

VICTIM, STEP = 2, 2
FREED_WITHIN_S = 20.0
_modules = frozenset(sys.modules)
gc.disable()  # a new generation needs the old one's memory before any collection


class LosesARank(BuiltinAdapter):
    def set_up(self, dist: Dist) -> None:
        group = dist.group
        if group.generation > 1:
            _print_kept_memory()
            group._start = _printing(group._start, lambda name, *_: name)  # type: ignore[method-assign]
            group.post = _printing(group.post, lambda *_: "messages")  # type: ignore[method-assign]

    def train_step(self, state: Any, batch: Any, dist: Dist) -> Any:
        if dist.group.generation == 1 and dist.step == STEP:
            dist.group.barrier()  # so that all survivors have the same step
            if dist.rank == VICTIM:
                os.kill(os.getpid(), signal.SIGKILL)
        if dist.step > STEP:
            for name in sys.modules.keys() - _modules - {__name__}:
                print(f"counted import: {name}")
            print("counted all")
            threading.Event().wait()
        return super().train_step(state, batch, dist)


def _print_kept_memory() -> None:
    ends_s = time.monotonic() + FREED_WITHIN_S  # another thread may be the last to let go
    while shared_memory.NAME in Path("/proc/self/maps").read_text():
        if time.monotonic() > ends_s:
            print("counted kept: shared memory of the generation before")
            return
        time.sleep(0.01)


def _printing(call: Callable[..., Any], name_of: Callable[..., str]) -> Callable[..., Any]:
    def printing(*arguments: Any) -> Any:
        os.write(1, f"counted collective: {name_of(*arguments)}\n".encode())
        return call(*arguments)

    return printing

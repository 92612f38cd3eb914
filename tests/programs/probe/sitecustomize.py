"""Stops a rank after a given step of its optimizer, so that a test kills it at that very point without changing the program.

The folder ``HOLDS`` has a file ``RANK-STEP`` for each point. The first process to get there renames it to ``RANK-STEP.PID``.
"""

import itertools
import os
import sys
import threading

from _distroml_inside import rank
from _distroml_inside.hooks.imports import Imports


def watch(optimizers):
    steps = itertools.count(1)

    def hold(*_):
        step = next(steps)
        if "DISTROML_SNAPSHOT_EVERY" in os.environ:  # such programs have optimizers in optimizers
            step = (rank.current.own_count or int)() + 1
        path = os.path.join(os.environ["HOLDS"], f"{os.environ['RANK']}-{step}")
        if os.path.exists(path) and not rank.current.is_dry:
            os.rename(path, f"{path}.{os.getpid()}")
            threading.Event().wait()

    optimizers.register_optimizer_step_post_hook(hold)


imports = Imports(notes="")
imports.after("torch.optim.optimizer", watch)
sys.meta_path.insert(0, imports)

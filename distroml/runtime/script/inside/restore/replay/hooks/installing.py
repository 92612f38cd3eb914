"""Installation of replay's hooks into torch."""

from __future__ import annotations

import atexit
import functools

from torch.optim.optimizer import register_optimizer_step_post_hook

from distroml.runtime.script.inside.injected.hooks.features import STEERS
from distroml.runtime.script.inside.injected.hooks.table import IN_PLACE
from distroml.runtime.script.inside.restore.replay.hooks import c10d, ddp
from distroml.runtime.script.inside.restore.replay.session import session
from distroml.runtime.training import torch_compat
from distroml.runtime.training.torch_compat import Part


@functools.cache
def install() -> None:
    """Patch torch, or raise ``DistroMLError`` before any change if it lacks a required name."""
    torch_compat.require(Part.IN_PLACE)
    c10d.install()
    ddp.install()
    register_optimizer_step_post_hook(lambda *_: session.updated())
    IN_PLACE.note("optimizer-step", STEERS)
    atexit.register(session.exit)  # early, so that the script's own handlers run before it

"""Installation of all hooks for recovery in place."""

from __future__ import annotations

import atexit
import functools

from torch.optim.optimizer import register_optimizer_step_post_hook

from distroml.runtime.script.inside.in_place.frameworks import FRAMEWORKS, Framework
from distroml.runtime.script.inside.in_place.hooks import c10d, ddp
from distroml.runtime.script.inside.in_place.session import session
from distroml.runtime.script.inside.injected.hooks.features import STEERS
from distroml.runtime.script.inside.injected.hooks.imports import Imports
from distroml.runtime.script.inside.injected.hooks.table import IN_PLACE
from distroml.runtime.training import torch_compat
from distroml.runtime.training.torch_compat import Part


@functools.cache
def install() -> None:
    torch_compat.require(Part.IN_PLACE)
    c10d.install()
    ddp.install()
    register_optimizer_step_post_hook(lambda *_: session.updated())
    IN_PLACE.note("optimizer-step", STEERS)
    atexit.register(session.exit)  # early, so that the script's own handlers run before it
    imports = Imports(notes="")
    imports.install(1)  # behind the one that notes imports for a standby process
    for framework in FRAMEWORKS:
        imports.after(framework.module, functools.partial(_support, framework))


def _support(framework: Framework, module: object) -> None:
    try:
        framework.install()
    except Exception as error:  # another version may fail in any way
        session.fall_back(f"the support for {framework.module} cannot be loaded ({error!r})")

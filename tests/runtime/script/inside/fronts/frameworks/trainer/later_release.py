"""Imported by a forkserver: makes a future release of the installed Trainer, by replacing text in its source."""

from __future__ import annotations

import inspect
import json
import os
import sys
from collections.abc import Callable

from distroml.runtime.script.inside import fronts
from distroml.runtime.script.inside.injected.hooks.table import IN_PLACE


def _change_first(install: Callable[[], None]) -> None:
    if "TRAINER_CHANGES" in os.environ:
        package, module = sys.modules["transformers"], sys.modules["transformers.trainer"]
        source = inspect.getsource(module)
        for old, new in json.loads(os.environ["TRAINER_CHANGES"]).items():
            assert old in source, old
            source = source.replace(old, new)
        exec(compile(source, module.__file__, "exec"), vars(module))
        package.Trainer, package.__version__ = module.Trainer, "9.0.0"
    install()


IN_PLACE.steer(fronts, "install", _change_first)

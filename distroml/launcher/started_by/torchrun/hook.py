"""Redirects this Python process to ``distroml-run`` if it is torchrun, or once it calls torchrun's ``run``.

Every Python process that has the variable imports this file, from a copy outside the package (``wheels/backend.py``). It
imports nothing of DistroML until it has something to redirect.
"""

from __future__ import annotations

import os
import sys
from typing import TYPE_CHECKING, Any, Final

if TYPE_CHECKING:
    from collections.abc import Sequence
    from importlib.machinery import ModuleSpec
    from types import ModuleType

MODULE: Final = "torch.distributed.run"


def install() -> None:
    """Replace this process if it is torchrun, and else arrange to replace ``torch.distributed.run.run``."""
    # A rank's own launchers are left alone, and so are those of a submitted script, which the job protects.
    if sys.platform != "linux" or "TORCHELASTIC_RUN_ID" in os.environ:
        return
    if is_torchrun(sys.argv, sys.orig_argv):
        from distroml.launcher.started_by.torchrun import LAUNCHER

        os.execv(LAUNCHER[0], [*LAUNCHER, *sys.argv[1:]])
    if not any(isinstance(finder, _Finder) for finder in sys.meta_path):
        sys.meta_path.insert(0, _Finder())


def is_torchrun(argv: Sequence[str], whole: Sequence[str]) -> bool:
    """Return whether a starting interpreter is about to run torchrun. With ``-m``, only ``whole`` names the module."""
    if argv[0] == "-m":
        word = whole[-len(argv)]
        return (word.partition("m")[2] if word.startswith("-") else word) == MODULE
    return os.path.basename(argv[0]) == "torchrun"


class _Finder:
    """A ``sys.meta_path`` finder that replaces ``run`` as soon as torch has defined it."""

    def find_spec(self, name: str, path: Any = None, target: Any = None) -> ModuleSpec | None:
        if name != MODULE:
            return None
        others = (finder for finder in sys.meta_path if finder is not self)
        spec = next(filter(None, (finder.find_spec(name, path, target) for finder in others)), None)
        if spec is not None and spec.loader is not None:
            execute = spec.loader.exec_module

            def execute_and_replace(module: ModuleType) -> None:
                from distroml.launcher.started_by.torchrun.call import run

                execute(module)
                vars(module)["run"] = run

            spec.loader.exec_module = execute_and_replace  # type: ignore[method-assign]
        return spec

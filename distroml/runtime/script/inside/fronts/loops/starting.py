"""Lets an installed package that has a marked loop count as the script's own code."""

from __future__ import annotations

from distroml.runtime.script.inside.injected import callers
from distroml.runtime.script.inside.state.counting import PROGRESS_BARS
from distroml.runtime.training.state.values.variables import kinds, user_code


def count_as_script() -> None:
    """Treat the package that has the marked loop as the script's own code, even if it is installed like a library."""
    for module in map(callers.module_of, callers.frames()):
        if (package := module.partition(".")[0]) not in (*user_code.OURS, *PROGRESS_BARS):
            if not user_code.is_user_code(module):
                user_code.set_adapter_modules([package])
                kinds.forget_classes()
            return

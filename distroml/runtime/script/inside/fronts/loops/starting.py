"""Lets an installed package that has a marked loop count as the script's own code."""

from __future__ import annotations

import sys
from types import FrameType

from distroml.runtime.script.inside.state.counting import PROGRESS_BARS
from distroml.runtime.training.state.values.variables import kinds, user_code


def count_as_script() -> None:
    """Treat the package that has the marked loop as the script's own code, even if it is installed like a library."""
    frame: FrameType | None = sys._getframe()
    while frame is not None and _package_of(frame) in (*user_code.OURS, *PROGRESS_BARS):
        frame = frame.f_back
    if frame is not None and not user_code.is_user_code(frame.f_globals.get("__name__")):
        user_code.set_adapter_modules([_package_of(frame)])
        kinds.forget_classes()


def _package_of(frame: FrameType) -> str:
    return str(frame.f_globals.get("__name__")).partition(".")[0]

"""What any of a script's own loops does before its first snapshot."""

from __future__ import annotations

import os
import sys
from types import FrameType

from distroml.runtime.script.inside import log
from distroml.runtime.script.inside.in_place import steps as in_place
from distroml.runtime.script.inside.injected import line
from distroml.runtime.script.inside.loops.options import Options
from distroml.runtime.script.inside.shared.counting import PROGRESS_BARS
from distroml.runtime.training.state.values.variables import kinds, user_code


def announce(options: Options) -> bool:
    """Tell the worker that the script restarts from memory, and return whether this process takes snapshots."""
    if not log.begins_loop():
        return False
    if line.IN_PLACE in os.environ:
        in_place.leave(f"it uses distroml.{options.function}, which restarts all ranks from memory")
    return True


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

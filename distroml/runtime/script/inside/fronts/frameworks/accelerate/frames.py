"""Inspection of the bytecode instruction that a stack frame is executing."""

from __future__ import annotations

import dis
import functools
from types import CodeType, FrameType


def is_at_for(frame: FrameType) -> bool:
    """Return whether ``frame`` is in a ``for`` statement that is fetching its next item."""
    return _operation_at(frame.f_code, frame.f_lasti) == "FOR_ITER"


@functools.cache
def _operation_at(code: CodeType, offset: int) -> str:
    return [
        instruction.opname
        for instruction in dis.get_instructions(code)
        if instruction.offset <= offset
    ][-1]

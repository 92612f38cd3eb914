"""The local variables of the running functions between the loop over epochs and the loop over batches."""

from __future__ import annotations

import ctypes
import dis
import functools
import inspect
import sys
from collections.abc import Iterator
from types import CodeType, FrameType
from typing import Any

_ENDS = frozenset(("RETURN_VALUE", "RETURN_CONST", "RAISE_VARARGS", "RERAISE"))
_ALWAYS_JUMPS = frozenset(("JUMP_FORWARD", "JUMP_BACKWARD", "JUMP_BACKWARD_NO_INTERRUPT"))
_WRITES = ("STORE_FAST", "STORE_NAME")
_READS = ("LOAD_FAST", "LOAD_NAME", "LOAD_GLOBAL", "DELETE_FAST", "DELETE_NAME")


class Locals(dict[str, Any]):
    """Those of a function that it may still read. Assigning one changes the running function."""

    def __init__(self, frame: FrameType) -> None:
        dead, names = dead_names(frame.f_code, frame.f_lasti), frame.f_locals
        super().__init__({name: value for name, value in names.items() if name not in dead})
        self._frame = frame
        if sys.version_info < (3, 13):
            names.clear()  # a copy, which would keep the last step's tensors alive during the next

    def __setitem__(self, name: str, value: Any) -> None:
        super().__setitem__(name, value)
        self._frame.f_locals[name] = value
        if sys.version_info < (3, 13):
            ctypes.pythonapi.PyFrame_LocalsToFast(ctypes.py_object(self._frame), ctypes.c_int(0))


def is_function(frame: FrameType) -> bool:
    return bool(frame.f_code.co_flags & inspect.CO_OPTIMIZED)


def is_at_for(frame: FrameType) -> bool:
    """Whether a ``for`` statement waits for its next item."""
    return _operation_at(frame.f_code, frame.f_lasti) == "FOR_ITER"


@functools.cache
def _operation_at(code: CodeType, offset: int) -> str:
    return [one.opname for one in dis.get_instructions(code) if one.offset <= offset][-1]


@functools.cache
def dead_names(code: CodeType, offset: int) -> frozenset[str]:
    """The variables that the code assigns before it reads them, on every path after the instruction at ``offset``.

    ``batch`` and ``outputs`` are such: large, new in each step, and of no use to the next.
    """
    instructions = list(dis.get_instructions(code))
    following = _successors(code, instructions)
    uses = {one.offset: list(_uses(one)) for one in instructions}
    start = next(one.offset for one in instructions if one.offset > offset)

    def is_read(name: str) -> bool:
        waiting, seen = [start], {start}
        while waiting:
            at = waiting.pop()
            reads = next((reads for used, reads in uses[at] if used == name), None)
            if reads:
                return True
            if reads is None:
                waiting += following[at] - seen
                seen |= following[at]
        return False

    assigned = {name for each in uses.values() for name, reads in each if not reads}
    shared = {
        *code.co_cellvars,
        *(() if code.co_flags & inspect.CO_OPTIMIZED else _globals_read_inside(code)),
    }
    return frozenset(name for name in assigned - shared if not is_read(name))


def _successors(code: CodeType, instructions: list[dis.Instruction]) -> dict[int, set[int]]:
    handlers = dis.Bytecode(code).exception_entries  # type: ignore[attr-defined]
    following: dict[int, set[int]] = {}
    for one, after in zip(instructions, [*instructions[1:], None], strict=True):
        targets = {entry.target for entry in handlers if entry.start <= one.offset < entry.end}
        if one.opcode in dis.hasjrel or one.opcode in dis.hasjabs:
            targets.add(one.argval)
        if after is not None and one.opname not in _ENDS | _ALWAYS_JUMPS:
            targets.add(after.offset)
        following[one.offset] = targets
    return following


def _uses(instruction: dis.Instruction) -> Iterator[tuple[str, bool]]:
    """The names in it, each with whether it is read. From Python 3.13 on there may be two, as in STORE_FAST_LOAD_FAST."""
    if instruction.opname.startswith(_READS + _WRITES):
        names = (
            instruction.argval if isinstance(instruction.argval, tuple) else (instruction.argval,)
        )
        verbs = [
            word for word in instruction.opname.split("_") if word in ("LOAD", "STORE", "DELETE")
        ]
        yield from ((name, verb != "STORE") for name, verb in zip(names, verbs, strict=True))


def _globals_read_inside(code: CodeType) -> Iterator[str]:
    for inner in code.co_consts:
        if isinstance(inner, CodeType):
            for one in dis.get_instructions(inner):
                if one.opname in ("LOAD_GLOBAL", "LOAD_NAME"):
                    yield one.argval
            yield from _globals_read_inside(inner)

"""The local variables and the globals of the script's running functions."""

from __future__ import annotations

import ctypes
import dis
import functools
import inspect
import sys
from collections.abc import Iterable, Iterator, Sequence
from types import CodeType, FrameType
from typing import Any

from distroml.runtime.training.state.values.variables.members import Scope
from distroml.runtime.training.state.values.variables.user_code import is_user_code

_ENDS = frozenset(("RETURN_VALUE", "RETURN_CONST", "RAISE_VARARGS", "RERAISE"))
_ALWAYS_JUMPS = frozenset(("JUMP_FORWARD", "JUMP_BACKWARD", "JUMP_BACKWARD_NO_INTERRUPT"))
_WRITES = ("STORE_FAST", "STORE_NAME")
_READS = ("LOAD_FAST", "LOAD_NAME", "LOAD_GLOBAL", "DELETE_FAST", "DELETE_NAME")


_OWN_REFERENCES = 3
"""The expected references to a locals dict: the frame, one variable, and ``getrefcount``'s argument."""


class Callers:
    """Access to the variables of the script functions that were on the stack at construction.

    It keeps no frame alive.

    Args:
        may_end: whether a loop that is fetching an item may turn out to have none, so that what follows it counts too.
    """

    def __init__(self, *, may_end: bool = False) -> None:
        self._codes, self._may_end = [frame.f_code for frame in script_frames()], may_end
        self._dead_globals: dict[int, frozenset[str]] = {}

    def roots(self, inner: Sequence[FrameType] = ()) -> dict[str, object]:
        """Return the globals and locals of the recorded functions and of the ``inner`` frames, by name."""
        running = zip(script_frames(), self._codes, strict=False)
        frames = [frame for frame, code in running if frame.f_code is code]
        roots: dict[str, object] = {}
        for frame in dict.fromkeys((*frames, *inner)):
            module = frame.f_globals.get("__name__", "")
            roots[module] = frame.f_globals
            if is_function(frame):
                name = f"{frame.f_code.co_qualname}()"
                roots[f"{name} {len(roots)}" if name in roots else name] = Locals(
                    frame, may_end=self._may_end
                )
            elif module == "__main__" or frame in inner:
                self._dead_globals[id(frame.f_globals)] = dead_names(
                    frame.f_code, frame.f_lasti, self._may_end
                )
        return roots

    def dead_values(self, roots: Iterable[object]) -> Iterator[object]:
        """Yield the values of those variables of ``roots`` that the script will not read again."""
        for root in roots:
            if type(root) is Locals:
                yield from root.dead_values()
            elif type(root) is dict:
                yield from map(root.get, self._dead_globals.get(id(root), ()))

    def is_dead(self, owner: object, name: str) -> bool:
        """Return whether this is a global whose value the script will not read again."""
        return name in self._dead_globals.get(id(owner), ())


def script_frames() -> list[FrameType]:
    """Return the running frames of the user's code, from the top of the script inwards."""
    frames: list[FrameType] = []
    frame: FrameType | None = sys._getframe()
    while frame is not None:
        if is_user_code(module := frame.f_globals.get("__name__")):
            frames.insert(0, frame)
        frame = None if module == "__main__" and not is_function(frame) else frame.f_back
    return frames


class Locals(Scope):
    """The local variables that a running function may still read. Assignments write through to its frame."""

    def __init__(self, frame: FrameType, *, may_end: bool = False) -> None:
        dead = dead_names(frame.f_code, frame.f_lasti, may_end)
        values = _locals_of(frame)
        super().__init__({name: value for name, value in values.items() if name not in dead})
        self._frame, self._dead = frame, dead

    def dead_values(self) -> list[object]:
        """Return the values of the variables that it leaves out."""
        return values_in(self._frame, [*self._dead])

    @property
    def names(self) -> set[str]:
        """The names of its variables, including those that have no value yet."""
        return {*self._frame.f_code.co_varnames, *self._frame.f_code.co_cellvars} - self._dead

    def __setitem__(self, name: str, value: Any) -> None:
        super().__setitem__(name, value)
        self._frame.f_locals[name] = value
        if sys.version_info < (3, 13):
            ctypes.pythonapi.PyFrame_LocalsToFast(ctypes.py_object(self._frame), ctypes.c_int(0))


def is_bookkeeping(owner: object, key: object) -> bool:
    """Return whether a member is an attribute of ``Locals`` itself, and no variable of the script."""
    return type(owner) is Locals and not str(key).isidentifier()


def values_in(frame: FrameType, names: Sequence[str]) -> list[object]:
    """Return the values of some variables of a running frame, with None for those that have none."""
    known = _locals_of(frame) if is_function(frame) else frame.f_locals
    return [known.get(name, frame.f_globals.get(name)) for name in names]


def _locals_of(frame: FrameType) -> dict[str, Any]:
    names = frame.f_locals
    copied = dict(names)
    # The dict is a copy that would keep tensors alive, so clear it unless the script got it from ``locals()``.
    if sys.version_info < (3, 13) and sys.getrefcount(names) <= _OWN_REFERENCES:
        names.clear()
    return copied


def is_function(frame: FrameType) -> bool:
    return bool(frame.f_code.co_flags & inspect.CO_OPTIMIZED)


@functools.cache
def dead_names(code: CodeType, offset: int, may_end: bool = False) -> frozenset[str]:
    """Return the variables that no path after the instruction at ``offset`` reads before assigning them.

    Typical examples are ``batch`` and ``outputs``, which are large and of no use to the next step. With ``may_end``,
    the instruction's own jump counts as a path too.
    """
    instructions = list(dis.get_instructions(code))
    following = _successors(code, instructions)
    uses = {instruction.offset: list(_uses(instruction)) for instruction in instructions}
    start = next(instruction.offset for instruction in instructions if instruction.offset > offset)
    starts = {start, *(following.get(offset, ()) if may_end else ())}

    def is_read(name: str) -> bool:
        waiting, seen = list(starts), set(starts)
        while waiting:
            at = waiting.pop()
            reads = next((reads for used, reads in uses[at] if used == name), None)
            if reads:
                return True
            if reads is None:
                waiting += following[at] - seen
                seen |= following[at]
        return False

    assigned = {name for accesses in uses.values() for name, reads in accesses if not reads}
    shared = {
        *code.co_cellvars,
        *(() if code.co_flags & inspect.CO_OPTIMIZED else _globals_read_inside(code)),
    }
    return frozenset(name for name in assigned - shared if not is_read(name))


@functools.cache
def is_in_loop(code: CodeType, offset: int) -> bool:
    """Return whether the instruction at ``offset`` may run again. A jump backwards alone does not show that."""
    following = _successors(code, list(dis.get_instructions(code)))
    start = max(at for at in following if at <= offset)
    waiting, seen = [start], set[int]()
    while waiting:
        new = following[waiting.pop()] - seen
        waiting += new
        seen |= new
    return start in seen


def _successors(code: CodeType, instructions: list[dis.Instruction]) -> dict[int, set[int]]:
    handlers = dis.Bytecode(code).exception_entries  # type: ignore[attr-defined]
    following: dict[int, set[int]] = {}
    # Assume that only ``suppress`` swallows exceptions. Otherwise every variable assigned under ``with no_grad():``
    # would count as live.
    ends = _ENDS if "suppress" in code.co_names else _ENDS | {"WITH_EXCEPT_START"}
    for instruction, after in zip(instructions, [*instructions[1:], None], strict=True):
        targets = {
            entry.target for entry in handlers if entry.start <= instruction.offset < entry.end
        }
        if instruction.opcode in dis.hasjrel or instruction.opcode in dis.hasjabs:
            targets.add(instruction.argval)
        if after is not None and instruction.opname not in ends | _ALWAYS_JUMPS:
            targets.add(after.offset)
        following[instruction.offset] = targets
    return following


def _uses(instruction: dis.Instruction) -> Iterator[tuple[str, bool]]:
    """Yield (name, is_read) for each variable that ``instruction`` accesses.

    From Python 3.13 on there may be two, as in STORE_FAST_LOAD_FAST.
    """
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
            for instruction in dis.get_instructions(inner):
                if instruction.opname in ("LOAD_GLOBAL", "LOAD_NAME"):
                    yield instruction.argval
            yield from _globals_read_inside(inner)

"""Where in its code a script asks a marked loop for an item, and which other loops it is in at that moment.

The iterator of a ``for`` statement is in no variable, so no snapshot can restore it. A restart can therefore resume only
inside loops that are marked, or that are in the same round as when the snapshot was taken.
"""

from __future__ import annotations

import dis
import functools
import inspect
import itertools
import os
import sys
from collections.abc import Container, Iterator
from types import CodeType, FrameType
from typing import NamedTuple

from distroml.runtime.script.inside import log
from distroml.runtime.script.inside.injected import callers
from distroml.runtime.script.inside.state.counting import PROGRESS_BARS
from distroml.runtime.script.inside.state.edits.lines import Lines
from distroml.runtime.script.inside.state.variables.frames import is_function, values_in
from distroml.runtime.training.state.values.variables import kinds, user_code
from distroml.runtime.training.state.values.variables.kinds import SCALARS
from distroml.runtime.training.state.values.variables.user_code import OURS, is_user_code

Statement = tuple[int, CodeType, int]
"""A running ``for`` statement: the depth of its frame, its code, and the offset of the instruction that fetches."""

training_code: set[CodeType] = set()
"""The functions that are known to train in their own loops, although they may be generators."""

_STORES = ("STORE_FAST", "STORE_NAME", "STORE_GLOBAL", "STORE_DEREF")


class Round(NamedTuple):
    """The round that an unmarked ``for`` statement is in."""

    place: str
    """Its file and line, for messages."""
    is_users: bool
    values: tuple[object, ...]
    """The values of its targets. Anything but a scalar is represented by the name of its type."""
    identities: tuple[int, ...]
    """The ids of the values that are not scalars, which mean something only in one process."""


class Site(NamedTuple):
    """The state of the script's stack when it asks for an item."""

    lines: Lines
    place: str
    statement: Statement | None
    """The ``for`` statement that asks, or None for a call of ``next``."""
    within: list[Statement]
    """The ``for`` statements whose bodies are running, outermost first."""
    rounds: list[Round]
    """The rounds of those that are not marked."""
    may_repeat: bool
    """Whether any loop, also a ``while`` loop, may bring the script here again."""

    @property
    def values(self) -> list[tuple[object, ...]]:
        """The values by which another process can tell whether its unmarked loops are in the same rounds."""
        return [round_.values for round_ in self.rounds]


class _Layout(NamedTuple):
    """The loops around one instruction."""

    is_at_for: bool
    statements: tuple[tuple[int, int, tuple[str, ...]], ...]
    """The offset, the line and the targets of each ``for`` statement whose body contains it."""
    is_in_loop: bool


def locate(marked: Container[Statement | None] = ()) -> Site:
    """Return the caller's site, given the ``for`` statements that iterate marked loops."""
    frames = list(enumerate(reversed(list(_frames()))))
    within, rounds, may_repeat = [], [], False
    for depth, frame in frames:
        layout = _layout(frame.f_code, frame.f_lasti)
        may_repeat |= layout.is_in_loop
        for offset, line, targets in layout.statements:
            within.append((depth, frame.f_code, offset))
            if within[-1] not in marked:
                rounds.append(_round(frame, line, targets))
    askers = [pair for pair in frames if not _passes_on(pair[1])]
    depth, asker = (askers or frames)[-1]
    return Site(
        tuple(
            (log.file_of(frame), frame.f_code.co_qualname, frame.f_lineno) for _, frame in frames
        ),
        _place(asker, asker.f_lineno),
        (depth, asker.f_code, asker.f_lasti) if is_at_for(asker) else None,
        within,
        rounds,
        may_repeat,
    )


def is_at_for(frame: FrameType) -> bool:
    """Return whether ``frame`` is in a ``for`` statement that is fetching its next item."""
    return _layout(frame.f_code, frame.f_lasti).is_at_for


def is_asking(site: Site | None) -> bool:
    """Return whether the present request comes from the ``for`` statement of ``site``, and not from its body."""
    frames = (frame for frame in _frames() if not _passes_on(frame))
    if site is None or site.statement is None or (asker := next(frames, None)) is None:
        return False
    return asker.f_code is site.statement[1] and asker.f_lasti == site.statement[2]


def count_as_script(*packages: str) -> None:
    """Treat packages with marked loops as the script's own code, even if they are installed like libraries.

    By default, that is the package which is asking for an item.
    """
    running = (callers.module_of(frame) for frame in callers.frames())
    others = (name for name in running if name.partition(".")[0] not in (*OURS, *PROGRESS_BARS))
    for module in packages or itertools.islice(others, 1):
        if not is_user_code(module):
            user_code.count_as_users(module)
            kinds.forget_classes()


def _passes_on(frame: FrameType) -> bool:
    """Return whether a frame asks for items on behalf of its caller, as the generator of a progress bar does."""
    return bool(frame.f_code.co_flags & inspect.CO_GENERATOR) and frame.f_code not in training_code


def _frames() -> Iterator[FrameType]:
    """Yield the frames that are not DistroML's, from the innermost one to the top of the script."""
    frame: FrameType | None = sys._getframe()
    while frame is not None:
        module = str(frame.f_globals.get("__name__"))
        if module.partition(".")[0] not in OURS:
            yield frame
        frame = None if module == "__main__" and not is_function(frame) else frame.f_back


def _round(frame: FrameType, line: int, targets: tuple[str, ...]) -> Round:
    values = values_in(frame, targets)
    return Round(
        _place(frame, line),
        is_user_code(frame.f_globals.get("__name__")),
        tuple(repr(value) if type(value) in SCALARS else type(value).__name__ for value in values),
        tuple(id(value) for value in values if type(value) not in SCALARS),
    )


def _place(frame: FrameType, line: int) -> str:
    return f"{os.path.basename(frame.f_code.co_filename)}:{line}"


@functools.cache
def _layout(code: CodeType, offset: int) -> _Layout:
    instructions = [item for item in dis.get_instructions(code) if item.opname != "EXTENDED_ARG"]
    current = [instruction for instruction in instructions if instruction.offset <= offset][-1]
    statements = tuple(
        (
            fetch.offset,
            (fetch.positions and fetch.positions.lineno) or 0,
            _targets(instructions[index + 1 :]),
        )
        for index, fetch in enumerate(instructions)
        if fetch.opname == "FOR_ITER" and fetch.offset < current.offset < fetch.argval
    )
    is_in_loop = any(
        jump.opcode in dis.hasjrel and jump.argval < current.offset < jump.offset
        for jump in instructions
    )
    return _Layout(current.opname == "FOR_ITER", statements, is_in_loop)


def _targets(body: list[dis.Instruction]) -> tuple[str, ...]:
    """Return the variables to which a ``for`` statement with this body assigns its item."""
    names: list[str] = []
    missing = 1
    for instruction in body:
        if instruction.opname == "UNPACK_SEQUENCE":
            missing += instruction.argval - 1
        elif instruction.opname.startswith(_STORES):
            # From Python 3.13 on, an instruction may store two variables, or store one and load another.
            both = (
                instruction.argval if type(instruction.argval) is tuple else (instruction.argval,)
            )
            names += both[: instruction.opname.count("STORE")]
        else:
            break
        if len(names) >= missing:
            break
    return tuple(names)

"""Calls ``set_epoch`` on a loader's parts before each pass, unless the script has chosen the epoch itself."""

from __future__ import annotations

import dataclasses
import dis
import functools
import inspect
import operator
import weakref
from collections.abc import Callable, Iterable
from contextlib import suppress
from types import CodeType, FunctionType
from typing import Any, cast

from distroml.runtime.script.inside.injected.hooks.table import MEMORY
from distroml.runtime.script.inside.state.capture.loaders import parts_of
from distroml.runtime.script.inside.state.variables.frames import script_frames, values_in
from distroml.runtime.training.state.values.variables.user_code import is_user_code

MAX_CALL_DEPTH = 3
_SET_EPOCH = "set_epoch"


@dataclasses.dataclass
class _History:
    """The calls of one part's ``set_epoch``, from the first loop over its loader on."""

    ours: int | None = None
    """The epoch that the part showed after DistroML's last call, 0 if it shows none, or None before any call."""
    scripts: list[Any] = dataclasses.field(default_factory=list)
    """The argument of the script's last call since a pass began, if any."""


_histories: dict[int, _History] = {}


class EpochNumbers:
    """The epoch of one loader. Create it where the script calls ``distroml.steps``."""

    def __init__(self, loader: object) -> None:
        parts = {id(part): part for part in parts_of(loader) if hasattr(part, _SET_EPOCH)}
        self._parts = list(parts.values())
        self._histories = [_history_of(part) for part in self._parts]
        is_untouched = all(history.ours is None for history in self._histories)
        self._may_be_set = bool(self._parts) and is_untouched and _script_calls_set_epoch()
        """Whether the script may have set an epoch that no part shows."""
        self.epoch = 0
        self._has_begun = self._is_in_pass = False
        self._calls: dict[int, Any] = {}
        """The arguments with which the parts were prepared for this pass, by their index."""
        self._shown: dict[int, int | None] = {}

    @property
    def scripts(self) -> int | None:
        """The number that the script has chosen for the next pass, if any."""
        return next((n for n in map(_number, self._chosen().values()) if n is not None), None)

    def begin(self, usual: int) -> None:
        """Prepare a pass, which belongs to the epoch ``usual`` unless the script has chosen another."""
        chosen, scripts = self._chosen(), self.scripts
        self.epoch = usual if scripts is None else scripts
        if chosen:  # one part may pass the call on to another, so none gets a different number
            is_ours = scripts == usual
        else:
            would_show = usual > 0 and None not in map(_shown_by, self._parts)
            is_ours = self._has_begun or not self._may_be_set or would_show
        others = [at for at in range(len(self._parts)) if at not in chosen] if is_ours else []
        self._calls = self._told() | dict.fromkeys(others, usual)
        for at in others:
            self._parts[at].set_epoch(usual)
        self._shown = dict(enumerate(map(_shown_by, self._parts)))
        for at in others:
            self._histories[at].ours = self._shown[at] or 0
        self._forget_calls()

    def end_pass(self) -> None:
        """Note that a loop has ended with its pass, so that any later call is meant for the next pass."""
        chosen, self._is_in_pass = self._chosen(), False
        for at in self._told().keys() - chosen.keys():
            self._histories[at].scripts = []

    def state_dict(self) -> tuple[Any, ...]:
        return self.epoch, self._calls, self._shown, self._told()

    def load_state_dict(self, state: tuple[Any, ...], replay: Callable[[], None]) -> None:
        """Prepare the saved pass, call ``replay``, and repeat what the script has set during that pass."""
        self.epoch, self._calls, self._shown, told = state
        for at, part in enumerate(self._parts):
            if at in self._calls:
                part.set_epoch(self._calls[at])
            elif self._shown[at] not in (None, _shown_by(part)):
                part.set_epoch(self._shown[at])
        replay()
        self._forget_calls()
        for at, argument in told.items():
            self._parts[at].set_epoch(argument)

    def _told(self) -> dict[int, Any]:
        return {at: past.scripts[0] for at, past in enumerate(self._histories) if past.scripts}

    def _chosen(self) -> dict[int, Any]:
        if self._is_in_pass:  # a script may repeat the present epoch in each step
            return {at: told for at, told in self._told().items() if _number(told) != self.epoch}
        if self._has_begun:
            return self._told()
        shown = {
            at: epoch
            for at, epoch in enumerate(map(_shown_by, self._parts))
            if epoch is not None and epoch > 0 and epoch != self._histories[at].ours
        }
        return shown | self._told()

    def _forget_calls(self) -> None:
        self._has_begun = self._is_in_pass = True
        for history in self._histories:
            history.scripts = []


def _history_of(part: object) -> _History:
    if id(part) not in _histories:
        try:
            weakref.finalize(part, _histories.pop, id(part)).atexit = False
        except TypeError:
            return _History()
        _histories[id(part)] = _History()
        _observe(cast(Any, type(part)))
    return _histories[id(part)]


@functools.cache
def _observe(kind: Any) -> None:
    if type(inspect.getattr_static(kind, _SET_EPOCH, None)) is FunctionType:
        with suppress(TypeError):  # the class may be immutable
            MEMORY.steer(kind, _SET_EPOCH, _set_epoch)


def _set_epoch(plain: Callable[..., Any], part: object, /, *arguments: Any, **named: Any) -> Any:
    if (history := _histories.get(id(part))) is not None:
        history.scripts = [*arguments, *named.values()][:1]
    return plain(part, *arguments, **named)


def _shown_by(part: object) -> int | None:
    numbers = (_number(getattr(part, name, None)) for name in ("epoch", "_epoch"))
    return next((number for number in numbers if number is not None), None)


def _number(value: Any) -> int | None:
    try:
        return operator.index(value)
    except TypeError:
        return None


def _script_calls_set_epoch() -> bool:
    """Return whether the script's code up to its present place calls ``set_epoch``, by itself or in a function."""
    for frame in script_frames():
        code = frame.f_code
        names = [
            instruction.argval
            for instruction in dis.get_instructions(code)
            if instruction.offset < frame.f_lasti
            and instruction.opname.startswith("LOAD")
            and instruction.opname != "LOAD_CONST"
            and type(instruction.argval) is str
        ]
        values = values_in(frame, names)
        if _SET_EPOCH in names or _reach_set_epoch(names, values, set(), MAX_CALL_DEPTH):
            return True
    return False


def _reach_set_epoch(
    names: Iterable[str], values: list[object], seen: set[CodeType], depth: int
) -> bool:
    """Return whether one of the script's functions among ``values``, or their methods with these names, calls it."""
    names = set(names)
    owners = [value for value in values if is_user_code(type(value).__module__)]
    methods = [
        inspect.getattr_static(type(owner), name, None) for owner in owners for name in names
    ]
    for function in (*values, *methods):
        if type(function) is not FunctionType or not is_user_code(function.__module__):
            continue
        if (code := function.__code__) not in seen:
            seen.add(code)
            inner = [*map(function.__globals__.get, code.co_names), *owners]
            if _SET_EPOCH in code.co_names or (
                depth and _reach_set_epoch(code.co_names, inner, seen, depth - 1)
            ):
                return True
    return False

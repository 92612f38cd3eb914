"""Calls that a script makes in the sandbox, and that are really made when it leaves. It gets stand-ins for their results.

Those of its setup are made in their order, as a restart would make them. Those of a discarded step are dropped. A stand-in
takes any call or assignment, and gives a value only if that is known beforehand, which the real call must then confirm.
"""

from __future__ import annotations

import gc
import operator
import os
import weakref
from collections import deque

from ....line import obstacle

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable
    from typing import Any, NoReturn

    from ..stay import Stay

    Function = Callable[..., Any]

MAX_CALLS = 100_000
UNKNOWN: Any = object()
_PLAIN = (type(None), bool, int, float, str, bytes, list, tuple, dict)


class Result:
    """What is known of the value behind a stand-in.

    Args:
        path: how the script has come by it, as in ``wandb.init().summary``.
        twin: an object without effects that answers as the value will.
        kind: the value's class.
        members: attributes of the value, each with its twin or ``UNKNOWN``.
    """

    def __init__(
        self,
        calls: Postponed,
        path: str,
        *,
        twin: Any = UNKNOWN,
        kind: type | None = None,
        members: dict[str, Any] | None = None,
    ) -> None:
        self.calls, self.path = calls, path
        self.twin, self.kind, self.members = twin, kind, members or {}
        self.value = UNKNOWN


class StandIn:
    """The result of a postponed call. Once that has been made, this passes everything on to the real result."""

    __slots__ = ("__weakref__", "_distroml_result")

    def __init__(self, result: Result) -> None:
        object.__setattr__(self, "_distroml_result", result)

    @property  # type: ignore[misc]
    def __class__(self) -> type:
        result: Result = self._distroml_result
        return (result.kind or StandIn) if result.value is UNKNOWN else type(result.value)

    def __getattr__(self, name: str) -> Any:
        result = self._distroml_result
        return result.calls.member(result, name)

    def __repr__(self) -> str:
        result = self._distroml_result
        return f"<{result.path}>" if result.value is UNKNOWN else repr(result.value)


def call(function: Function, /, *arguments: Any, **named: Any) -> Any:
    return function(*arguments, **named)


def _method(name: str) -> Function:
    return lambda value, *arguments: getattr(value, name)(*arguments)


def _pass_on(name: str, operation: Function, *, reads: bool) -> None:
    def method(self: StandIn, /, *arguments: Any, **named: Any) -> Any:
        result = self._distroml_result
        return result.calls.apply(result, operation, arguments, named, reads=reads)

    setattr(StandIn, f"__{name}__", method)


_operation: Any
for _name, _operation in {
    "call": call,
    "setattr": setattr,
    "getitem": operator.getitem,
    "setitem": operator.setitem,
    "enter": _method("__enter__"),
    "exit": _method("__exit__"),
}.items():
    _pass_on(_name, _operation, reads=False)
for _name, _operation in {
    **{kind.__name__: kind for kind in (bool, int, float, str, len, format)},
    **{name: getattr(operator, name) for name in ("contains", "eq", "lt", "le", "gt", "ge")},
    "iter": lambda value: list(value),
    "fspath": os.fspath,
    "reduce_ex": _method("__reduce_ex__"),
}.items():
    _pass_on(_name, _operation, reads=True)
_items = StandIn.__iter__  # type: ignore[attr-defined]
StandIn.__iter__ = lambda self: iter(_items(self))  # type: ignore[attr-defined]


class Postponed:
    """The postponed calls of one library in one stay."""

    def __init__(self, stay: Stay, package: str, name: str) -> None:
        self._stay, self._name, self._pid = stay, name, os.getpid()
        # Snapshots leave the objects of a tracker alone, and know them by their class's package.
        self._kind = type("StandIn", (StandIn,), {"__module__": package, "__slots__": ()})
        self._waiting: deque[Callable[[], None]] = deque()
        self._dropped: weakref.WeakValueDictionary[int, StandIn] = weakref.WeakValueDictionary()

    @property
    def is_own_process(self) -> bool:
        return os.getpid() == self._pid

    def postpone(
        self,
        result: Result,
        operation: Function,
        arguments: tuple[Any, ...],
        named: dict[str, Any],
        *,
        is_used: bool = False,
    ) -> Any:
        """Note a call, and return its stand-in, or its value if the ``result`` has a twin of plain data.

        Args:
            is_used: the script may test whether the result is None, which a stand-in cannot notice.
        """
        is_plain = isinstance(result.twin, _PLAIN)
        stand_in = result.twin if is_plain else self._kind(result)
        if self._stay.is_discarding:
            if not is_plain:
                self._dropped[id(stand_in)] = stand_in
            return stand_in
        if len(self._waiting) >= MAX_CALLS or not self.is_own_process:
            self._stay.refuse(obstacle("tracker", tracker=self._name))
        expected, given, keywords = _copied(result.twin), _copied(arguments), _copied(named)

        def make() -> None:
            result.value = operation(*_real(given), **_real(keywords))
            if (result.value != expected) if is_plain else (is_used and result.value is None):
                raise ValueError("it has another value than was assumed")

        make.__name__ = result.path
        self._waiting.append(make)
        return stand_in

    def member(self, owner: Result, name: str) -> Any:
        """Return an attribute of a result."""
        if owner.value is not UNKNOWN:
            return getattr(owner.value, name)
        may_exist = not owner.kind or name in owner.members or hasattr(owner.kind, name)
        is_method = callable(getattr(owner.kind, name, None))
        # Libraries probe objects for private names. Trainer really calls one, to label its run.
        is_probe = name.startswith("__" if is_method else "_")
        if is_probe or not may_exist:
            raise AttributeError(f"{owner.path} has no attribute {name!r} in a rehearsal")
        is_blank = owner.twin is UNKNOWN
        twin = owner.members.get(name, UNKNOWN) if is_blank else getattr(owner.twin, name)
        result = Result(
            self, f"{owner.path}.{name}", twin=twin, kind=type(call) if is_method else None
        )
        return self.postpone(result, lambda: getattr(owner.value, name), (), {})

    def apply(
        self,
        owner: Result,
        operation: Function,
        arguments: tuple[Any, ...],
        named: dict[str, Any],
        *,
        reads: bool,
    ) -> Any:
        """Do something with a result. An operation that ``reads`` must give a real value."""
        if owner.value is not UNKNOWN:
            return operation(owner.value, *arguments, **named)
        twin = UNKNOWN
        if owner.twin is not UNKNOWN:
            twin = operation(owner.twin, *arguments, **named)
        elif operation is bool and owner.kind:
            twin = True
        elif operation is setattr:
            owner.members[arguments[0]] = arguments[1]
        if reads and not isinstance(twin, _PLAIN):
            self.refuse(owner)
        result = Result(self, owner.path + "()" * (operation is call), twin=twin)
        return self.postpone(
            result,
            lambda *given, **keywords: operation(owner.value, *given, **keywords),
            arguments,
            named,
        )

    def refuse(self, result: Result) -> NoReturn:
        self._stay.refuse(obstacle("tracker-value", value=result.path))

    def check(self) -> None:
        """Refuse if the script has kept the result of a dropped call, through which its later steps would be lost."""
        if self._dropped:
            gc.collect()
        for stand_in in list(self._dropped.values()):
            self.refuse(stand_in._distroml_result)

    def make_all(self) -> None:
        """Make the calls of the setup, once the process has left the sandbox."""
        while self._waiting:
            make = self._waiting.popleft()
            try:
                make()
            except Exception as error:  # a restart shows the script's own reaction to it
                self._stay.refuse(obstacle("tracker-call", call=make.__name__, error=error))


def _copied(value: Any) -> Any:
    """Return a value with copies of its plain containers, which the script may change before the call is made."""
    return _mapped(value, lambda item: item)


def _real(value: Any) -> Any:
    return _mapped(
        value, lambda item: item._distroml_result.value if issubclass(type(item), StandIn) else item
    )


def _mapped(value: Any, change: Function) -> Any:
    if type(value) is dict:
        return {key: _mapped(item, change) for key, item in value.items()}
    if type(value) in (list, tuple):
        return type(value)(_mapped(item, change) for item in value)
    return change(value)

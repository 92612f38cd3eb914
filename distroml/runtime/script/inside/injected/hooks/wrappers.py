"""Replacements of functions that pass for the originals: they have their names, and pickle as they do."""

from __future__ import annotations

import functools
import operator
import os
import sys

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable
    from typing import Any

    Function = Callable[..., Any]

_CAPABILITIES = (
    *(os.supports_fd, os.supports_dir_fd),
    *(os.supports_follow_symlinks, os.supports_effective_ids),
)


def wrapper_of(owner: Any, function: Function, around: Function) -> Function:
    """Return a replacement for a function of ``owner`` that calls ``around(function, *arguments)``."""
    if is_builtin(function) and isinstance(owner, type(sys)):
        return Builtin.of(owner, function, functools.partial(around, function))

    @functools.wraps(function)
    def wrapped(*arguments: Any, **named: Any) -> Any:
        return around(function, *arguments, **named)

    return wrapped


def disguised(owner: Any, function: Function, call: Function) -> Function:
    """Return the Python function ``call`` in a form that passes for a function of ``owner``."""
    if is_builtin(function) and isinstance(owner, type(sys)):
        return Builtin.of(owner, function, call)
    return functools.wraps(function)(call)


def is_builtin(function: Function) -> bool:
    return isinstance(function, (Builtin, type(len)))


class Builtin:
    """A replacement that, like a built-in function, pickles by name, is never bound, and has no frame of its own."""

    __call__: Function

    @staticmethod
    def of(module: Any, function: Function, call: Function) -> Builtin:
        """Return a replacement for a function of ``module`` whose calls go to ``call``."""
        kind = type("Builtin", (Builtin,), {"__call__": staticmethod(call)})
        replacement: Builtin = kind(function, module.__name__)
        return replacement

    def __init__(self, function: Function, module: str) -> None:
        functools.update_wrapper(self, function, updated=())
        self.__module__, self._function = module, function
        for supported in _CAPABILITIES:
            if function in supported:
                supported.add(self)

    def __repr__(self) -> str:
        return repr(self._function)

    def __reduce__(self) -> Any:
        name = self._function.__name__
        present = getattr(sys.modules[self.__module__], name, self)
        # A script may have bound this replacement before it was removed.
        return name if present is self else (operator.getitem, ((present,), 0))

    def retire(self) -> None:
        """Remove this replacement from the sets in which ``os`` lists what its functions support."""
        for supported in _CAPABILITIES:
            supported.discard(self)


class Call:
    """One call of an observed function. Its observers must not change the arguments or the result."""

    __slots__ = ("arguments", "named", "result")

    def __init__(self, arguments: tuple[Any, ...], named: dict[str, Any]) -> None:
        self.arguments, self.named = arguments, named
        self.result: Any = None

    def argument(self, position: int, *names: str) -> Any:
        """Return the argument that has this position or one of these names, or None."""
        if position < len(self.arguments):
            return self.arguments[position]
        return next((self.named[name] for name in names if name in self.named), None)


def observer_of(owner: Any, function: Function, before: Function, after: Function) -> Function:
    """Return a replacement that shows each call to ``before``, and to ``after`` if it returns. It is in no traceback."""
    is_finalizing, is_exit = sys.is_finalizing, function is sys.exit

    def observed(*arguments: Any, **named: Any) -> Any:
        if is_exit and arguments and isinstance(arguments[0], tuple):
            return function(*arguments)  # before Python 3.12, a handler would unpack it as the code
        try:
            if is_finalizing():  # the observers' modules may be gone
                return function(*arguments, **named)
            before(call := Call(arguments, named))
            call.result = function(*arguments, **named)
            after(call)
        except BaseException as error:
            error.__traceback__ = error.__traceback__ and error.__traceback__.tb_next
            raise
        return call.result

    return disguised(owner, function, observed)

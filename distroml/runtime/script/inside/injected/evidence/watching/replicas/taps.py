"""Shows the calls of a method to an observer, and stays off the stack when nothing is to be observed."""

from __future__ import annotations

import functools

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable
    from typing import Any


class Tap:
    """A descriptor for the place of ``owner.name``, which shows calls to ``observer`` while ``is_wanted()``.

    Args:
        observer: gets the instance, the arguments and the named arguments before the call.
    """

    def __init__(
        self,
        owner: type,
        name: str,
        observer: Callable[[Any, Any, Any], object],
        is_wanted: Callable[[], bool],
        is_compiling: Callable[[], bool],
    ) -> None:
        functools.update_wrapper(self, vars(owner)[name])
        self._owner, self._original = owner, f"_distroml_{owner.__name__}_{name}"
        self._observer, self._is_wanted, self._is_compiling = observer, is_wanted, is_compiling
        # Dynamo traces ``__get__``, and treats a method that it finds under another name as before.
        setattr(owner, self._original, vars(owner)[name])

    def __call__(self, /, *arguments: Any, **named: Any) -> Any:
        """Call the original, for a library that has taken this out of the class's ``__dict__`` to wrap it."""
        return getattr(self._owner, self._original)(*arguments, **named)

    def __get__(self, instance: Any, owner: type | None = None) -> Any:
        method = getattr(self._owner if instance is None else instance, self._original)
        if instance is None or self._is_compiling() or not self._is_wanted():
            return method
        return functools.update_wrapper(functools.partial(observed, self._observer, method), method)


def observed(observer: Callable[..., object], method: Any, /, *arguments: Any, **named: Any) -> Any:
    """Show a call of a bound method to an observer, and make it. This frame is in no traceback."""
    try:
        observer(method.__self__, arguments, named)
        return method(*arguments, **named)
    except BaseException as error:
        error.__traceback__ = error.__traceback__ and error.__traceback__.tb_next
        raise

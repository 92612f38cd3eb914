"""A feature: a set of hooks that are listed and turned off together, and the guard around its observers."""

from __future__ import annotations

import contextlib
import functools
import os
import sys

from .wrappers import Builtin, observer_of, wrapper_of

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable, Iterator
    from types import TracebackType
    from typing import Any

    from .wrappers import Call

OBSERVES, STEERS = "observes", "steers"
"""The roles of hooks. One that observes has no effect on the script, and one that steers may change what a call does."""
MAX_ERROR_CHARACTERS = 200
_INHERITED = object()


class Feature:
    """One row of the table, and the hooks that it has installed in this process.

    Args:
        purpose: what the feature gives the user, as a sentence for the manual.
        needs: the features without which this one is off too.
        observes: the targets that it observes, separated by white space. A ``*`` stands for any text.
        steers: the targets that it steers.
    """

    def __init__(
        self, name: str, purpose: str, *, needs: str = "", observes: str = "", steers: str = ""
    ) -> None:
        self.name, self.purpose, self.needs = name, purpose, needs.split()
        self.targets = {OBSERVES: observes.split(), STEERS: steers.split()}
        self.is_on = True
        """Whether the user has left the feature on. This is settled before the first hook is installed."""
        self.failure = ""
        """The error with which an observer has failed. The feature's observers are not called after one."""
        self.installed: dict[tuple[str, str], int] = {}
        """The number of hooks that are in place, by role and target."""

    def observe(
        self,
        owner: Any,
        name: str,
        before: Callable[[Call], object] | None = None,
        after: Callable[[Call], object] | None = None,
    ) -> Callable[[], None]:
        """Show the calls of ``owner.name``, if that exists, to ``before``, and those that return to ``after``.

        Return a function that removes the hook, as all of these methods do.
        """
        if (function := getattr(owner, name, None)) is None:
            return _nothing
        before, after = (
            functools.partial(self.safely, observer) if observer else bool
            for observer in (before, after)
        )
        return self.replace(owner, name, observer_of(owner, function, before, after), OBSERVES)

    def steer(self, owner: Any, name: str, around: Callable[..., Any]) -> Callable[[], None]:
        """Replace the function ``owner.name``, if it exists, with a call of ``around(original, *arguments)``."""
        if (function := getattr(owner, name, None)) is None:
            return _nothing
        return self.replace(owner, name, wrapper_of(owner, function, around))

    def replace(self, owner: Any, name: str, value: Any, role: str = STEERS) -> Callable[[], None]:
        """Set the attribute ``owner.name``. The removal leaves it if someone else has replaced it since."""
        if not self.is_on:
            return _nothing
        before = getattr(owner, "__dict__", {}).get(name, _INHERITED)
        setattr(owner, name, value)
        forget = self.note(f"{_name_of(owner)}.{name}", role)

        def remove() -> None:
            forget()
            if vars(owner).get(name) is not value:
                return
            if before is _INHERITED:
                delattr(owner, name)
            else:
                setattr(owner, name, before)
            if isinstance(value, Builtin):
                value.retire()

        return remove

    @contextlib.contextmanager
    def replaced(self, owner: Any, name: str, value: Any) -> Iterator[None]:
        """Set the attribute ``owner.name`` within the block."""
        remove = self.replace(owner, name, value)
        try:
            yield
        finally:
            remove()

    def note(self, target: str, role: str = OBSERVES) -> Callable[[], None]:
        """List a hook that the caller installs by other means, and return a function that takes it off the list."""
        hook, is_listed = (role, target), [True]
        self.installed[hook] = self.installed.get(hook, 0) + 1

        def forget() -> None:
            if is_listed:
                is_listed.clear()
                self.installed[hook] -= 1

        return forget

    def safely(self, observer: Callable[..., Any], /, *arguments: Any) -> Any:
        """Call an observer and return its result, or None if the feature is off or fails."""
        if self.failure or not self.is_on:
            return None
        try:
            return observer(*arguments)
        except Exception as error:
            self.fail(error)
            return None

    def fail(self, error: Exception) -> None:
        """Turn the observers off after one has raised ``error``, and say so.

        Raises:
            Exception: ``error`` itself, if a signal handler of the script has raised it while the observer ran.
        """
        if isinstance(error, RecursionError) or sys.is_finalizing():
            return  # the script has used up its stack, or the interpreter is taking itself apart
        if is_from_signal_handler(error.__traceback__):
            raise error
        if not self.failure:
            self.failure = f"{type(error).__name__}: {error}"[:MAX_ERROR_CHARACTERS]
            say(f"the hooks '{self.name}' have failed and are now off ({self.failure})")


def say(text: str) -> None:
    """Print a message on the rank's stderr, past whatever the script has made of ``sys.stderr``."""
    with contextlib.suppress(OSError):
        os.write(2, f"distroml: {text}\n".encode(errors="backslashreplace"))


def is_from_signal_handler(trace: TracebackType | None) -> bool:
    """Return whether a traceback has a call that was given the frame it interrupts, as a signal handler is."""
    while trace is not None and trace.tb_next is not None:
        interrupted, trace = trace.tb_frame, trace.tb_next
        for value in list(trace.tb_frame.f_locals.values()):
            if any(item is interrupted for item in (value if type(value) is tuple else [value])):
                return True
    return False


def _name_of(owner: Any) -> str:
    """Name a module by its path, and a class or an instance by the name of the class."""
    if isinstance(owner, type(sys)):
        return owner.__name__
    return owner.__name__ if isinstance(owner, type) else type(owner).__name__


def _nothing() -> None:
    pass

"""Hooks around framework functions that cannot break a script on an unknown release.

Arguments and results pass through, whatever they are. If a hook fails because the framework has changed, the script
continues without recovery in place.
"""

from __future__ import annotations

import functools
import inspect
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from typing import Any

from distroml.model.layout.obstacles import Obstacle, Unsupported
from distroml.runtime.script.inside import controller
from distroml.runtime.script.inside.injected.hooks.table import IN_PLACE
from distroml.runtime.script.inside.probing import Need, release_of

_MISMATCHES = (AttributeError, ImportError, LookupError, TypeError, ValueError)
"""The exceptions that suggest a changed framework. Collective and disk errors still reach the script."""
_signature = functools.cache(inspect.signature)


class Call:
    """One call of a hooked function. ``call["name"]`` reads an argument, and ``call()`` runs the function."""

    def __init__(
        self, function: Callable[..., Any], arguments: tuple[Any, ...], named: dict[str, Any]
    ) -> None:
        self._function, self._arguments, self._named = function, arguments, named
        self.has_begun = self.has_returned = False
        self.result: Any = None
        """The function's return value, which is passed on to the caller."""

    @property
    def instance(self) -> Any:
        """The object whose method is called."""
        return self._arguments[0]

    def __getitem__(self, name: str) -> Any:
        bound = self._bound()
        bound.apply_defaults()
        return bound.arguments[name]

    def __call__(self, **changed: Any) -> Any:
        """Run the function, with other values for the ``changed`` parameters."""
        self.has_begun = True
        self.result = self.repeat(**changed)
        self.has_returned = True
        return self.result

    def as_loop(
        self,
        again: Callable[[controller.ResumePoint], Any],
        obstacle: Obstacle | None,
        **changed: Any,
    ) -> None:
        """Run the function through ``controller.run_loop``. An error in ``again`` counts as one of the function."""
        self.has_begun = True
        self.result = controller.run_loop(lambda: self.repeat(**changed), again, obstacle)
        self.has_returned = True

    def repeat(self, **changed: Any) -> Any:
        """Run the function without making its result that of the call."""
        arguments, named = self._arguments, self._named
        if changed:
            bound = self._bound()
            bound.arguments.update(changed)
            arguments, named = bound.args, bound.kwargs
        return self._function(*arguments, **named)

    def _bound(self) -> inspect.BoundArguments:
        return _signature(self._function).bind(*self._arguments, **self._named)


Hook = Callable[[Call], Any]
"""A wrapper around a framework call. Its return value is used only if it did not run the function."""


def install_hooks(hooks: Mapping[Need, Hook]) -> None:
    """Wrap each function with its hook. Check with ``why_unfit`` first that the functions exist."""
    for need, hook in hooks.items():
        IN_PLACE.steer(*need.place(), functools.partial(_run, need.target, hook))


def fall_back_in(target: str, obstacle: Obstacle) -> None:
    """Make any call of the function ``target`` disable recovery in place. Do nothing if it does not exist.

    Importing a framework must not disable it, because the script may train with another one.
    """

    def fall_back(call: Call) -> None:
        controller.fall_back(obstacle)
        call()

    if not (need := Need(target)).missing():
        install_hooks({need: fall_back})


@contextmanager
def guarded(target: str) -> Iterator[None]:
    """Disable recovery in place, instead of raising, on errors that suggest that the API ``target`` has changed.

    The block must not run the script's own code.
    """
    try:
        yield
    except _MISMATCHES as error:
        _fall_back(target, error)


def _run(
    target: str, hook: Hook, function: Callable[..., Any], /, *arguments: Any, **named: Any
) -> Any:
    call = Call(function, arguments, named)
    try:
        substitute = hook(call)
        if not call.has_begun:
            return substitute
    except _MISMATCHES as error:
        if call.has_begun and not call.has_returned:  # the script's own failure
            raise
        _fall_back(target, error)
    return call.result if call.has_begun else call()


def _fall_back(target: str, error: Exception) -> None:
    controller.fall_back(
        Unsupported.HOOK_FAILED(
            function=target.partition(":")[2], release=release_of(target), error=error
        )
    )

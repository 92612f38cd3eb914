"""What the hooks of a sandbox share: whether they hold effects back, where files go, and how they refuse."""

from __future__ import annotations

import _thread
import os
import sys

from ... import callers
from ...imports import Builtin
from .places import Places
from .shadow import Marks, Shadow

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable
    from typing import Any, NoReturn

_INHERITED = object()
_PACKAGE = callers.__name__.rpartition(".")[0]
_WITH_ALIASES = ("bz2", "tarfile", "tokenize")
"""The modules of Python that bind ``open`` by name."""


class Stay:
    """The state of one process's present or last stay in the sandbox."""

    def __init__(self, directory: str, refuse: Callable[[str], NoReturn]) -> None:
        self.places, self.refuse = Places(directory), refuse
        self.lock = _thread.RLock()
        """Held during each change of the shadow, and while the process enters or leaves."""
        self.is_active = self.is_discarding = False
        self.has_patches = False
        self.may_use_device = True
        self.follow_parent: Callable[[], object] = bool
        """Brings a child process to the stage at which its parent is."""
        self._patches: list[tuple[Any, str, Any, Any]] = []
        self.use_shadow(os.path.join(directory, "shadow"))

    def use_shadow(self, top: str) -> None:
        self.shadow, self.fresh = Shadow(top), Marks(os.path.join(top, "fresh"))

    def holds(self) -> bool:
        """Return whether the calling thread's effects are held back. While the process enters or leaves, this waits."""
        if not self.has_patches or callers.is_own_work():
            return False
        with self.lock:
            self.follow_parent()
            return self.is_active

    def passes(self, path: str) -> bool:
        """Return whether a seen path may really be changed."""
        return self.places.is_lasting(path) or self.fresh.include(path)

    def patch(self, owner: Any, name: str, around: Callable[..., Any]) -> None:
        """Until ``unpatch``, have the calls of a function that are held back go to ``around(function, *arguments)``."""
        function = getattr(owner, name, None)
        if function is None:
            return

        def call(function: Callable[..., Any], /, *arguments: Any, **named: Any) -> Any:
            if self.holds():
                return around(function, *arguments, **named)
            return function(*arguments, **named)

        if isinstance(owner, type):
            self.replace(owner, name, lambda *given, **named: call(function, *given, **named))
        else:
            self.replace(owner, name, Builtin(function, call, owner.__name__))

    def replace(self, owner: Any, name: str, value: Any) -> None:
        """Set an attribute until ``unpatch``."""
        self._patches.append((owner, name, vars(owner).get(name, _INHERITED), value))
        setattr(owner, name, value)

    def patch_aliases(self) -> None:
        """Also replace the patched functions where modules have bound them by name, apart from those of libraries."""
        patched = {
            _plain(value): value for *_, value in self._patches if isinstance(value, Builtin)
        }
        for name, module in list(sys.modules.items()):
            names = vars(module) if type(module) is type(sys) else {}
            path = names.get("__file__")
            if name in _WITH_ALIASES or (isinstance(path, str) and not callers.is_library(path)):
                for alias, value in list(names.items()):
                    is_function = type(value) in (type(len), Builtin) or "open" in alias
                    if is_function and (patch := patched.get(_plain(value), value)) is not value:
                        self.replace(module, alias, patch)

    def unpatch(self) -> None:
        """Put the functions back. One that has been wrapped again stays, and passes its calls on."""
        self.has_patches = False
        while self._patches:
            owner, name, before, value = self._patches.pop()
            if vars(owner).get(name) is not value:
                continue
            if before is _INHERITED:
                delattr(owner, name)
            else:
                setattr(owner, name, before)
            if isinstance(value, Builtin):
                value.retire()


def _plain(function: Any) -> int:
    """Return the id of the function below all of DistroML's wrappers."""
    while type(function).__module__.startswith(_PACKAGE) and hasattr(function, "__wrapped__"):
        function = function.__wrapped__
    return id(function)

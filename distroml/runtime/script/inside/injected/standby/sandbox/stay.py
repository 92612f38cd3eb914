"""What the hooks of a sandbox share: whether they hold effects back, where files go, and how they refuse."""

from __future__ import annotations

import _thread
import os
import sys

from ... import callers
from ...hooks.table import REHEARSAL
from ...hooks.wrappers import Builtin
from ...line import obstacle
from ..guard.link import Guard
from ..patches import Patches
from .shadow import Marks, Shadow

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable
    from typing import Any, NoReturn

    from ...hooks.imports import Imports
    from ...line import Named
    from ..guard.places import Places

    Function = Callable[..., Any]

MAX_SHADOW_BYTES = 2**30


class Stay:
    """The state of one process's present or last stay in the sandbox."""

    def __init__(self, directory: str, refuse: Callable[[Named], NoReturn]) -> None:
        self.guard, self.refuse = Guard(directory), refuse
        self._program = os.path.join(directory, "")
        self.lock = _thread.RLock()
        """Held during each change of the shadow, and while the process enters or leaves."""
        self.is_active = self.is_discarding = False
        self.has_patches = False
        self.may_use_device = True
        self.follow_parent: Callable[[], object] = bool
        """Brings a child process to the stage at which its parent is."""
        self.patches = Patches(REHEARSAL)
        self._of_libraries: list[tuple[str, Callable[[Any], None]]] = []
        self.use_shadow(os.path.join(directory, "shadow"))

    @property
    def places(self) -> Places:
        return self.guard.places

    def is_in_program(self, path: str) -> bool:
        return path.startswith(self._program)

    def use_shadow(self, top: str) -> None:
        self.shadow, self.fresh = Shadow(top, self.count), Marks(os.path.join(top, "fresh"))
        self._written_bytes = 0
        self.writing_threads: set[int] = set()
        """The ids of the threads that have opened a file in the shadow for writing."""

    def count(self, size_bytes: int) -> None:
        """Count bytes that the shadow takes, and refuse beyond its limit."""
        self._written_bytes += size_bytes
        if self._written_bytes > MAX_SHADOW_BYTES:
            mib = MAX_SHADOW_BYTES >> 20
            if self.is_discarding:
                self.refuse(obstacle("steps-write-much", mib=mib))
            self.refuse(obstacle("setup-writes-much", mib=mib))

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

    def patch(self, owner: Any, name: str, around: Function) -> None:
        """Until ``unpatch``, have the calls of a function that are held back go to ``around(function, *arguments)``."""
        function = getattr(owner, name, None)
        if owner is None or function is None:
            return

        def call(*arguments: Any, **named: Any) -> Any:
            if self.holds():
                return around(function, *arguments, **named)
            return function(*arguments, **named)

        is_method = isinstance(owner, type)
        self.patches.replace(owner, name, call if is_method else Builtin.of(owner, function, call))

    def patch_library(self, imports: Imports, module: str, dotted: str, around: Function) -> None:
        """Arrange to patch a module's function or method in each stay, also if the module is imported during one.

        A lasting wrapper would break the pickling of the function wherever the script has already bound it.
        """
        kind, _, name = dotted.rpartition(".")

        def patch(found: Any) -> None:
            if self.is_active:
                self.patch(getattr(found, kind, None) if kind else found, name, around)

        self._of_libraries.append((module, patch))
        imports.after(module, patch)

    def patch_modules(self) -> None:
        """Patch the libraries that are imported, and then the names to which the user's modules have bound patched functions."""
        for name, patch in self._of_libraries:
            patch(sys.modules.get(name))
        patched: dict[int, Any] = {}
        for *_, value in self.patches.of_modules:
            layer: Any = value if isinstance(value, Builtin) else None
            while layer := getattr(layer, "__wrapped__", None):
                patched[id(layer)] = value
        for module in list(sys.modules.values()):
            names = vars(module) if type(module) is type(sys) else {}
            path = names.get("__file__")
            if isinstance(path, str) and not callers.is_library(path):
                for alias, value in list(names.items()):
                    if id(value) in patched:
                        self.patches.alias(module, alias, patched[id(value)])

    def unpatch(self) -> None:
        """Put the functions back. One that has been wrapped again stays, and passes its calls on."""
        self.has_patches = False
        self.patches.remove()

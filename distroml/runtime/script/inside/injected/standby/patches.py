"""Hooks that are installed for a while, and then removed together."""

from __future__ import annotations

import sys

from ..hooks.wrappers import wrapper_of

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable, Iterable
    from typing import Any

    from ..hooks.features import Feature


class Patches:
    """The temporary hooks of one feature."""

    def __init__(self, feature: Feature) -> None:
        self._feature = feature
        self._removals: list[Callable[[], None]] = []
        self._of_torch: list[tuple[Callable[[], None], Any]] = []
        """The removal and the replacement of each function of torch that is steered."""
        self.of_modules: list[tuple[str, Any, Any]] = []
        """The name, the original and the replacement of each function of a module."""

    def replace(self, owner: Any, name: str, value: Any) -> None:
        if isinstance(owner, type(sys)):
            self.of_modules.append((name, getattr(owner, name), value))
        self._removals.append(self._feature.replace(owner, name, value))

    def alias(self, module: Any, name: str, value: Any) -> None:
        """Give a replacement to a module of the user's that has bound the original under some name."""
        self.of_modules.append((name, getattr(module, name), value))
        setattr(module, name, value)

    def steer(self, module: Any, names: Iterable[str], around: Callable[..., Any]) -> None:
        """Have ``around(function, *arguments)`` take the calls of those named functions or methods that ``module`` has."""
        for dotted in names:
            kind, _, name = dotted.rpartition(".")
            owner = getattr(module, kind, None) if kind else module
            if owner is not None and (function := getattr(owner, name, None)) is not None:
                self.replace(owner, name, wrapper := wrapper_of(owner, function, around))
                if getattr(module, "__name__", "").partition(".")[0] == "torch":
                    self._of_torch.append((self._removals.pop(), wrapper))

    def remove(self) -> None:
        """Put the originals back, also in modules that have imported a replacement by its name.

        One that has been wrapped again, or that the script keeps elsewhere, stays, and must pass its calls on. So do those in
        torch once its compiler is imported, which has then learned to know torch's functions by these objects.
        """
        of_torch, self._of_torch = self._of_torch, []
        if "torch._dynamo" in sys.modules:
            kept = {id(wrapper) for _, wrapper in of_torch}
            self.of_modules = [entry for entry in self.of_modules if id(entry[2]) not in kept]
        else:
            self._removals += (removal for removal, _ in of_torch)
        while self._removals:
            self._removals.pop()()
        replaced, self.of_modules = self.of_modules, []
        names = {name for name, _, _ in replaced}
        originals = {id(value): original for _, original, value in replaced}
        for module in list(sys.modules.values()) if names else ():
            found = vars(module) if type(module) is type(sys) else {}
            for name in filter(found.__contains__, names):
                while id(found[name]) in originals:
                    found[name] = originals[id(found[name])]

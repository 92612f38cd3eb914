"""Keeps a standby process that has no guard from importing anything but libraries that are known to be harmless."""

from __future__ import annotations

import sys

from .. import callers

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable
    from typing import Any

LIBRARIES = {
    *("distroml", "functorch", "msgspec", "numpy", "torch", "torchgen"),
    *("colorama", "cuda", "dill", "einops", "filelock", "fsspec", "gmpy2", "jinja2", "markupsafe"),
    *("mpmath", "networkx", "nvidia", "opt_einsum", "optree", "packaging", "pynvml", "setuptools"),
    *("sympy", "tabulate", "tqdm", "triton", "typing_extensions", "yaml"),
}
"""Torch, DistroML, and what they import if it is installed."""


class Screen:
    """A ``sys.meta_path`` finder that finds nothing, and calls ``refuse`` before any other module is imported."""

    def __init__(self, refuse: Callable[[], None]) -> None:
        self._refuse = refuse
        self._asking: set[str] = set()

    def find_spec(self, name: str, path: object = None, target: object = None) -> None:
        is_question = sys._getframe(1).f_back.f_code.co_name == "find_spec"  # type: ignore[union-attr]
        if path is None and not is_question and name not in self._asking and not self.allows(name):
            self._refuse()

    def allows(self, name: str) -> bool:
        """Return whether the package of a module is harmless, or missing."""
        package = name.partition(".")[0]
        self._asking.add(package)
        try:
            finders: list[Any] = [each for each in sys.meta_path if hasattr(each, "find_spec")]
            spec = next(filter(None, (finder.find_spec(package, None) for finder in finders)), None)
        finally:
            self._asking.discard(package)
        if spec is None or spec.origin in ("built-in", "frozen"):
            return True
        places = [spec.origin] if spec.origin else spec.submodule_search_locations or []
        # The user's own module may have the name of a library.
        is_known = callers.is_library if package in LIBRARIES else callers.is_standard
        return all(map(is_known, places))

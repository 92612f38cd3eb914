"""Checks that the installed release of a framework has the functions that recovery relies on."""

from __future__ import annotations

import inspect
import sys
from collections.abc import Iterable
from pkgutil import resolve_name
from typing import Any, NamedTuple

from distroml.model.layout.obstacles import Obstacle, Unsupported

MAX_NAMED = 5


class Need(NamedTuple):
    """A framework function or class that an integration requires. Extra or reordered parameters are fine."""

    target: str
    """The qualified name, in the form ``package.module:Class.method``."""
    parameters: tuple[str, ...] = ()
    names: tuple[str, ...] = ()
    """The local variables and attributes that the target's code must use."""

    def find(self) -> Any:
        return resolve_name(self.target)

    def place(self) -> tuple[object, str]:
        """Return the class or module that contains the target, and the target's attribute name."""
        module, _, path = self.target.partition(":")
        owner, _, name = path.rpartition(".")
        return resolve_name(f"{module}:{owner}"), name

    def missing(self) -> list[str]:
        """Return the parts of this requirement that the installed release is missing, as phrases for the log."""
        name = self.target.partition(":")[2]
        try:
            function = self.find()
            parameters = inspect.signature(function).parameters
        except (ImportError, AttributeError, TypeError, ValueError):
            return [name]
        code = getattr(inspect.unwrap(function), "__code__", None)
        used = (*code.co_varnames, *code.co_cellvars, *code.co_names) if code else ()
        return [
            *(
                f"the parameter {item} of {name}"
                for item in self.parameters
                if item not in parameters
            ),
            *(f"the variable {local} in {name}" for local in self.names if local not in used),
        ]


def why_unfit(needs: Iterable[Need]) -> Obstacle | None:
    """Return an obstacle that lists the unmet requirements, or None if all are met."""
    missing = {phrase: need for need in needs for phrase in need.missing()}
    if not missing:
        return None
    phrases = list(missing)
    more = f" and {len(phrases) - MAX_NAMED} more" if len(phrases) > MAX_NAMED else ""
    return Unsupported.UNFIT_RELEASE(
        release=release_of(missing[phrases[0]].target), parts=", ".join(phrases[:MAX_NAMED]) + more
    )


def release_of(target: str) -> str:
    """Return the name and version of the package that a dotted name belongs to.

    The version comes from the imported module, because a source folder has no metadata, and metadata on the path may
    belong to another copy.
    """
    package = target.replace(":", ".").partition(".")[0]
    return f"{package} {getattr(sys.modules.get(package), '__version__', '')}".rstrip()

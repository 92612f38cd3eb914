"""Selection of the network interface that a script's own variables name."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from distroml.runtime.accelerators.interfaces import (
    DEFAULT_INTERFACE,
    GLOO_INTERFACE,
    NCCL_INTERFACE,
)


def named_interfaces(variables: Mapping[str, str], present: Sequence[str]) -> list[str]:
    """Return those of the ``present`` interfaces that the variable of Gloo names, or else that of NCCL."""
    gloo = variables.get(GLOO_INTERFACE, "")
    if gloo != variables.get(DEFAULT_INTERFACE) and (
        named := [name for name in gloo.split(",") if name in present]
    ):
        return named
    return _matching(variables.get(NCCL_INTERFACE, ""), present)


def _matching(pattern: str, present: Sequence[str]) -> list[str]:
    """Apply NCCL's syntax: a list of prefixes, which a leading ``^`` excludes and a leading ``=`` makes whole names."""
    excludes, pattern = pattern.startswith("^"), pattern.removeprefix("^")
    is_exact, pattern = pattern.startswith("="), pattern.removeprefix("=")
    listed = tuple(filter(None, (item.partition(":")[0] for item in pattern.split(","))))
    found = [
        name
        for name in present
        if (name in listed if is_exact else name.startswith(listed)) != excludes
    ]
    # What an exclusion leaves may include bridges that lead nowhere. NCCL itself connects through the first.
    return [name for name in found if name != "lo"][:1] if excludes else found

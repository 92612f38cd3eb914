"""Which features a user has turned off. Pure."""

from __future__ import annotations

from .table import FEATURES

VARIABLE = "DISTROML_HOOKS_OFF"
"""The variable with the names of the features that are off, separated by commas."""
ALL = "all"


def turned_off(setting: str) -> list[str]:
    """Return the features that a setting names and those that need one of them, in the table's order."""
    named, off = _names(setting), []
    for name, feature in FEATURES.items():
        if ALL in named or name in named or any(needed in off for needed in feature.needs):
            off.append(name)
    return off


def problem(setting: str) -> str:
    """Return what is wrong with a setting, as a clause that follows its name, or an empty string."""
    unknown = [name for name in _names(setting) if name not in (ALL, *FEATURES)]
    if not unknown:
        return ""
    return f"names no feature {unknown[0]!r}; use '{ALL}', or some of {', '.join(FEATURES)}"


def _names(setting: str) -> list[str]:
    return setting.lower().replace("_", "-").replace(",", " ").split()

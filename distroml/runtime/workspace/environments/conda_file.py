"""Parser for conda's ``environment.yml``."""

from __future__ import annotations

import re
import sys
from typing import Any, Final

from msgspec import Struct

from distroml.common.text import documents
from distroml.common.text.decoding import Unreadable
from distroml.common.text.suggestions import meant
from distroml.runtime.workspace.environments.failures import UnmetRequirement

_SECTIONS: Final = ("name", "prefix", "channels", "dependencies", "variables")
_SELECTORS: Final = {
    "sel(unix)": True,
    "sel(linux)": sys.platform == "linux",
    "sel(osx)": sys.platform == "darwin",
    "sel(win)": False,
}


class CondaFile(Struct, frozen=True, kw_only=True):
    """The parsed contents of a conda file. Name and prefix are ignored, since the cache sets the location."""

    channels: tuple[str, ...] = ()
    packages: tuple[str, ...] = ()
    pip: tuple[str, ...] = ()
    """The lines of a requirements file."""
    variables: dict[str, str] = {}

    def names(self, package: str) -> bool:
        """Return whether the file lists a conda package, in any version and from any channel."""
        return any(re.match(rf"(.*::)?{package}(?![\w.-])", spec) for spec in self.packages)


def parse_conda_file(text: str) -> CondaFile:
    """Check the text of a conda file, and return its contents.

    Raises:
        UnmetRequirement: the file is invalid.
    """
    try:
        document = documents.parse(text, "yaml", may_be_empty=True)
    except Unreadable as error:
        raise UnmetRequirement(f"cannot be read: {str(error).rstrip('.')}") from None
    for section in map(str, document):
        # Other tools keep sections of their own here, so only a likely misspelling is an error.
        if section not in _SECTIONS and (hint := meant(section, set(_SECTIONS) - set(document))):
            raise UnmetRequirement(
                f"has the unknown section '{section}'{hint}. Rename or remove it"
            )
    listed = document.get("dependencies")
    if not isinstance(listed, list) or not listed:
        raise UnmetRequirement(
            "has no list of dependencies. A conda file has 'dependencies:', and below it lines such as '- python=3.12'"
        )
    packages: list[Any] = []
    pip: list[str] = []
    for entry in listed:
        if isinstance(entry, dict) and set(entry) == {"pip"}:
            pip += _lines(entry["pip"], "pip")
        elif isinstance(entry, dict) and set(entry) <= set(_SELECTORS):
            packages += (spec for selector, spec in entry.items() if _SELECTORS[selector])
        else:
            packages.append(entry)
    return CondaFile(
        channels=_lines(document.get("channels"), "channels"),
        packages=_lines(packages, "dependencies"),
        pip=tuple(pip),
        variables=_variables(document.get("variables") or {}),
    )


def _lines(value: Any, section: str) -> tuple[str, ...]:
    if not isinstance(value, list | None):
        raise UnmetRequirement(
            f"has no list under '{section}'. Give each entry a line that begins with '- '"
        )
    entries = tuple(entry for entry in value or () if entry is not None)
    for entry in entries:
        is_text = isinstance(entry, str) and "\0" not in entry
        if not is_text or (section != "pip" and re.search(r"^-| - ", entry)):
            raise UnmetRequirement(
                f"has the entry {entry!r} under '{section}'. Write one name on each line, such as '- numpy=2.1'; only "
                "'- pip:' has a list below it, which may have options"
            )
    return entries


def _variables(value: Any) -> dict[str, str]:
    if not isinstance(value, dict) or any(isinstance(item, dict | list) for item in value.values()):
        raise UnmetRequirement(
            "has something else than lines such as 'NAME: value' under 'variables'"
        )
    return {str(name): "" if item is None else str(item) for name, item in value.items()}

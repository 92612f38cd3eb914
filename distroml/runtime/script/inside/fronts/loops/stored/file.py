"""The format of the file in which a project keeps its stored marks. Pure."""

from __future__ import annotations

import json
import tomllib
from collections.abc import Iterable
from typing import Annotated, Final, Literal

import msgspec
from msgspec import Meta, Struct

from distroml.common.decoders import convert

NAME: Final = "distroml-marks.toml"
VERSION: Final = 1
PROBLEM: Final = "!"
"""What precedes the reason in place of a text that could not be read. No TOML begins with it."""
_HEAD: Final = """\
# The loops that 'distroml drill --mark' has tested. DistroML marks each when its code is imported, unless that code has
# changed since. Keep this file in the folder from which you start the run. Delete it to run unmarked.
"""


class Unreadable(Exception):
    """The file is not valid. The message says why, as a clause."""


class StoredMark(Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """One statement to mark. It is in a ``file`` of the project, or else in an importable ``module``."""

    file: str = ""
    module: str = ""
    function: str
    """The qualified name of the function with the statement, or ``<module>``."""
    statement: str
    """The statement's first line, for readers."""
    index: Annotated[int, Meta(ge=0)]
    """The statement's number among the function's loops and assignments."""
    mark: Literal["epochs", "batches"]
    digest: str
    """The digest of the function's code, without its comments and its layout."""

    def __post_init__(self) -> None:
        if bool(self.file) == bool(self.module):
            raise ValueError("a mark needs either 'file' or 'module'")

    @property
    def source(self) -> str:
        return self.file or self.module


class Stored(Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The contents of a project's file."""

    version: int = VERSION
    packages: list[str] = []
    """The libraries whose objects a snapshot copies like the script's own, since a drill has shown that to be exact."""
    marks: list[StoredMark] = []


def parse(text: str) -> Stored:
    """Return the contents of what ``reading.text_in`` has returned.

    Raises:
        Unreadable: the text is not valid, or is of a later release.
    """
    if text.startswith(PROBLEM):
        raise Unreadable(text.removeprefix(PROBLEM))
    try:
        table = tomllib.loads(text)
        if (version := table.get("version", VERSION)) != VERSION:
            raise Unreadable(f"it has version {version}, and this release reads version {VERSION}")
        stored: Stored = convert(table, Stored)
    except (tomllib.TOMLDecodeError, msgspec.ValidationError) as error:
        raise Unreadable(str(error)) from None
    return stored


def text_of(marks: Iterable[StoredMark], packages: Iterable[str] = ()) -> str:
    """Return the text of a file with these contents."""
    lines = [_HEAD, f"version = {VERSION}"]
    if names := sorted(set(packages)):
        lines += [
            "",
            "# Snapshots copy the objects of these packages like your own.",
            f"packages = {json.dumps(names)}",
        ]
    for mark in marks:
        fields = msgspec.structs.asdict(mark).items()
        lines += ["", "[[marks]]"]
        lines += [
            f"{key} = {json.dumps(value, ensure_ascii=False)}"
            for key, value in fields
            if value != ""
        ]
    return "\n".join(lines) + "\n"

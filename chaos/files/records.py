"""The history of one play: what its folders held at each moment, and what the harness and the second program did.

Paths are real ones, relative to the site.
"""

from __future__ import annotations

from enum import StrEnum

from msgspec import Struct

from chaos.files.plans import Kill

FOLDER = "a folder"
LINK = "a link to "


class Entry(Struct, frozen=True, array_like=True):
    """A file, a folder or a symbolic link."""

    content: str
    """A file's digest, `FOLDER`, or `LINK` and its target."""
    size: int = 0
    mode: int = 0
    inode: str = ""
    modified_ns: int = 0
    text: str = ""
    """The content of a small text file."""


Files = dict[str, Entry]


class When(StrEnum):
    STEP = "before step"
    READY = "once the standby processes were ready, before step"
    FAILURE = "at the failure in step"
    RECOVERED = "after the recovery to step"
    END = "at the end, after step"


class Event(Struct, frozen=True, kw_only=True, tag=str.lower):
    pass


class Looked(Event, frozen=True, kw_only=True):
    """The harness has read the whole site while no rank could write."""

    when: When
    step: int
    files: Files

    def __str__(self) -> str:
        return f"{self.when} {self.step}"


class Saved(Event, frozen=True, kw_only=True):
    """The script has completed a checkpoint."""

    series: str
    step: int
    parts: dict[str, str]
    """The digest of each file, by what its path adds to the checkpoint's."""


class Wrote(Event, frozen=True, kw_only=True):
    """The second program has put a text into a file."""

    path: str
    text: str
    is_lasting: bool
    """Whether no step of the script overwrites or deletes it."""


class Hindered(Event, frozen=True, kw_only=True):
    """The second program could not do its work."""

    why: str


class Readied(Event, frozen=True, kw_only=True):
    """The harness has stopped waiting for standby processes."""

    standbys: int
    has_settled: bool


class Struck(Event, frozen=True, kw_only=True):
    kill: Kill


class Said(Event, frozen=True, kw_only=True):
    """A line on the terminal."""

    text: str


class Exited(Event, frozen=True, kw_only=True):
    """The last launcher has ended, or with None, has been given up."""

    code: int | None


Record = Looked | Saved | Wrote | Hindered | Readied | Struck | Said | Exited

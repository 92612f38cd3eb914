"""The history of a chain: its starts, each with the files before and after it, and the oracle's outputs.

Paths are relative to the site, which holds the projects.
"""

from __future__ import annotations

from msgspec import Struct

from chaos.changes.plans import Damage, Ending, Setting
from chaos.files.records import Files


class Heard(Struct, kw_only=True):
    """What a launcher and its script have said."""

    code: int | None = None
    """The launcher's exit code, or None if it fell silent."""
    terminal: str = ""
    steps: list[int] = []
    """The steps that rank 0 has begun."""
    credentials: set[str] = set()
    """The digests of the credentials that the steps have used."""
    splits: dict[int, list[int]] = {}
    """The rows that each rank has chosen in its setup."""
    ending: Ending = Ending.FINISH
    """How the harness has ended the run."""


class Start(Struct, frozen=True, kw_only=True):
    """One call of ``distroml-run``."""

    run: int
    """The number of links before it."""
    setting: Setting
    is_confirmed: bool = False
    damage: Damage | None = None
    heard: Heard
    saved_step: int | None = None
    """The step of the newest whole state before it."""
    before: Files
    after: Files
    leaks: tuple[str, ...] = ()
    """The files in which a credential was found afterwards."""
    readable: tuple[str, ...] = ()
    """The files of its saved states that other users could read afterwards."""

    def __str__(self) -> str:
        if self.setting.is_neighbor:
            return f"the neighbor of run {self.run}"
        how = [*["--accept-changes"] * self.is_confirmed, *filter(None, [self.damage])]
        return f"run {self.run}{' with ' * bool(how)}{' and '.join(how)}"

    @property
    def is_refused(self) -> bool:
        """Whether it has ended with an error before any step."""
        return not self.heard.steps and bool(self.heard.code)


class History(Struct, frozen=True):
    starts: list[Start]
    oracle: Files | None = None
    """The oracle's site at its end, if the chain has finished and torchrun has too."""

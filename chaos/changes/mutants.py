"""Deliberate bugs in how DistroML continues a run, each with a chain in which one checker must notice it."""

from __future__ import annotations

import threading
import time
from pathlib import Path

from msgspec import Struct

from chaos.changes import runs
from chaos.changes.plans import Plan
from chaos.mutants import Verdict
from chaos.under_test.edits import Edit


class Mutant(Struct, frozen=True, kw_only=True):
    """One rule about continuing that is no longer kept, and how it is to be noticed."""

    name: str
    breaks: str
    edit: Edit
    caught_by: str
    plan: Plan
    short: bool = False


def play(mutant: Mutant, folder: Path) -> Verdict:
    """Play a mutant's chain. It is caught if its checker finds a violation."""
    began_s = time.monotonic()
    found = runs.run(mutant.plan, folder, threading.Event(), [mutant.edit]).violations
    return Verdict.of(found, mutant.caught_by, folder, time.monotonic() - began_s)


MUTANTS: tuple[Mutant, ...] = ()

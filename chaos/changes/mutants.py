"""Deliberate bugs in how DistroML continues a run, each with a chain in which one checker must notice it."""

from __future__ import annotations

import threading
import time
from pathlib import Path

from chaos.changes import runs
from chaos.changes.plans import Plan
from chaos.files.mutants import Bug
from chaos.mutants import Verdict


class Mutant(Bug, frozen=True, kw_only=True):
    """A bug in continuing, with the chain that shows it."""

    plan: Plan


def play(mutant: Mutant, folder: Path) -> Verdict:
    """Play a mutant's chain. It is caught if its checker finds a violation."""
    began_s = time.monotonic()
    found = runs.run(mutant.plan, folder, threading.Event(), [mutant.edit]).violations
    return Verdict.of(found, mutant.caught_by, folder, time.monotonic() - began_s)


MUTANTS: tuple[Mutant, ...] = ()

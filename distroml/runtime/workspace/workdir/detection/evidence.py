"""Finds evidence that a directory is in the middle of a save. Without any, it is assumed not to be."""

from __future__ import annotations

from collections.abc import Collection
from typing import NamedTuple

from distroml.model import Basis
from distroml.runtime.workspace.workdir.backup.ledger import Ledger
from distroml.runtime.workspace.workdir.detection import saves
from distroml.runtime.workspace.workdir.detection.boundaries import Ranks
from distroml.runtime.workspace.workdir.detection.changes import ChangeFinder, Changes
from distroml.runtime.workspace.workdir.detection.names import checkpoint_of, suggests_state
from distroml.runtime.workspace.workdir.detection.saves import QUIET_S, SAVE_TIMEOUT_S
from distroml.runtime.workspace.workdir.detection.writers import ScriptsOutcome, Writers


class ExitAssessment(NamedTuple):
    """An assessment of the files that stopped scripts left in the working directory."""

    changes: Changes
    basis: Basis
    doubt: str = ""
    """A clause that says why a save appears to be incomplete, or "" if nothing suggests that."""
    torn: Collection[str] = ()


def assess(ledger: Ledger, finder: ChangeFinder, ranks: Ranks, writers: Writers) -> ExitAssessment:
    """Determine whether the stopped scripts left a complete save, and on what evidence."""
    changes, scripts = finder.find(), writers.ending()
    if scripts is ScriptsOutcome.DONE:
        return ExitAssessment(changes, Basis.END)
    if not changes.has_save:
        return ExitAssessment(changes, ledger.versions[-1].moment.basis)
    if ranks.checkpointing:
        doubt = f"{min(ranks.checkpointing)}/ was being saved"
        return ExitAssessment(changes, Basis.PAUSE, doubt, finder.torn(changes, 0))
    if scripts is not ScriptsOutcome.STOPPED and (doubt := unfinished(ledger, changes, ranks)):
        return ExitAssessment(changes, Basis.PAUSE, doubt, finder.torn(changes, 0))
    if basis := _known_complete(ledger, changes, ranks):
        return ExitAssessment(changes, basis)
    # A step boundary does not prove that other threads and processes have finished writing.
    is_elsewhere = (
        changes.is_being_saved(ranks) or unfilled_directory(ledger, changes) or ledger.opened
    )
    since_ns = ledger.accepted_ns if is_elsewhere else max(ranks.passed_ns, ledger.accepted_ns)
    save, torn = changes.save_since(since_ns), finder.torn(changes, since_ns)
    if scripts is ScriptsOutcome.STOPPED:
        torn = [path for path in torn if finder.is_complete(path) is False]
        first_ns = min((file.modified_ns for file in save if file.modified_ns), default=0)
        # A save in response to a stop request may differ from all earlier saves.
        if not torn and writers.chose_to_write(first_ns):
            return ExitAssessment(changes, Basis.END)
    is_repeated = saves.is_repeated(save, ledger.saves)
    doubt = f"{min(torn)} was being written" if torn else _doubt(ledger, changes, ranks, since_ns)
    is_first = scripts is ScriptsOutcome.KILLED and not is_repeated and changes.quiet_s < QUIET_S
    if not doubt and is_first and (directory := saves.numbered_directory(save)):
        doubt = f"{directory}/ was being filled"
    return ExitAssessment(changes, Basis.PATTERN if is_repeated else Basis.PAUSE, doubt, torn)


def exports(
    ledger: Ledger, finder: ChangeFinder, left: ExitAssessment, ranks: Ranks, writers: Writers
) -> list[str]:
    """Return the files of a failed script that count as results, although no restart will resume from them.

    These are the changed files that are not truncated. Beside a truncated file of a save, only new files count. Numbered
    checkpoints count only if the script failed by itself and no save was under way: one that has just the weights cannot
    be told from an export.
    """
    was_killed = writers.ending() is not ScriptsOutcome.FAILED
    cut = {
        path
        for path in left.torn
        if was_killed or path in ledger.opened or finder.is_complete(path) is False
    }
    damaged = {
        path.rpartition("/")[0] for path in cut if path in ledger.entries or suggests_state(path)
    }
    may_be_saving = (
        was_killed or damaged or ranks.checkpointing or left.changes.is_being_saved(ranks)
    )
    return [
        path
        for path in left.changes.files.keys() - cut
        if not (may_be_saving and checkpoint_of(path))
        if path not in ledger.entries or path.rpartition("/")[0] not in damaged
    ]


def unfinished(ledger: Ledger, changes: Changes, ranks: Ranks) -> str:
    """Return why the changes belong to an interrupted save, or "" once the interrupted step has been repeated.

    The first step proves nothing: it may be the repeated step, whose save comes after its optimizer step.
    """
    is_repeated = ranks.steps > 1 or ranks.saved_ns or ranks.declared_ns
    return "" if is_repeated or changes.saved_ns < ledger.accepted_ns else ledger.unfinished


def awaits_declaration(ledger: Ledger, ranks: Ranks) -> bool:
    """Return whether the scripts use ``distroml.saved`` and every declared save is already in a snapshot."""
    return 0 < ledger.declared_ns >= ranks.declared_ns


def unfilled_directory(ledger: Ledger, changes: Changes) -> str:
    """Return a path pattern that earlier numbered directories had and a new one is missing, or "".

    Another process may be filling the directory while training continues.
    """
    save = changes.save_since(0)
    if not (directory := saves.numbered_directory(save)):
        return ""
    series = saves.shape_of(f"{directory}/")
    inside = [file for file in save if saves.shape_of(file.path).startswith(series)]
    known = [
        tuple(item for item in pattern if item[0].startswith(series)) for pattern in ledger.saves
    ]
    return saves.awaited(inside, known, in_order=False)


def unlike_before(ledger: Ledger, changes: Changes, since_ns: int) -> str:
    """Return a clause that says how the changes since ``since_ns`` fall short of earlier saves, or ""."""
    save = changes.save_since(since_ns)
    if path := saves.awaited(save, ledger.saves) or unfilled_directory(ledger, changes):
        return f"{path.replace('#', '*')} was still missing, judging by earlier saves"
    if path := saves.shrunk(save, ledger.entries):
        return f"{path} was much smaller than before"
    deleted = [path for path, at_ns in changes.deleted.items() if at_ns >= since_ns]
    present = [*changes.listing.files, *changes.listing.directories]
    if not save and (path := saves.unreplaced(deleted, present)):
        return f"{path} was deleted, and nothing had replaced it"
    return ""


def _known_complete(ledger: Ledger, changes: Changes, ranks: Ranks) -> Basis | None:
    if changes.saved_ns < ledger.accepted_ns:
        return ledger.accepted
    if changes.saved_ns < ranks.declared_ns and ranks.have_all_declared:
        return Basis.DECLARATION
    if awaits_declaration(ledger, ranks) or changes.is_being_saved(ranks):
        return None
    has_passed = changes.saved_ns < ranks.saved_ns or (
        changes.saved_ns < ranks.passed_ns and not unfilled_directory(ledger, changes)
    )
    return Basis.STEP if has_passed and ledger.opened.keys().isdisjoint(changes.written) else None


def _doubt(ledger: Ledger, changes: Changes, ranks: Ranks, since_ns: int) -> str:
    if ledger.declared_ns or ranks.declared_ns:
        return "distroml.saved() was not called after the last write"
    if changes.quiet_s >= SAVE_TIMEOUT_S:
        return ""
    if changes.is_being_saved(ranks):
        return "a thread was saving"
    return unlike_before(ledger, changes, since_ns)

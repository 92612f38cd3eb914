"""Whether a run may start with what its state directory holds. A refusal changes no file."""

from __future__ import annotations

import hashlib
from collections.abc import Mapping
from contextlib import suppress
from functools import partial
from typing import NamedTuple

from distroml.common.text.quantities import numbered
from distroml.errors import StoreError
from distroml.launcher.cluster import Ended, Host
from distroml.launcher.console import FAILED_EXIT, USAGE_EXIT, say
from distroml.launcher.state import arguments, branching, changes, checks, privacy, scheduler
from distroml.launcher.state.checks import AFRESH, Directory
from distroml.runtime.checkpoint.kept import lease
from distroml.runtime.checkpoint.kept.folder import StateFolder
from distroml.runtime.checkpoint.kept.format import State
from distroml.runtime.checkpoint.kept.lease import Finish
from distroml.runtime.checkpoint.kept.ledger import UNKNOWN
from distroml.runtime.checkpoint.kept.survey import Survey, survey
from distroml.spec.frameworks.torchrun import Line


class Admitted(NamedTuple):
    """A state directory that a run may use."""

    directory: Directory
    found: Survey
    branched_run: int | None
    """The run number of the state that was copied into it, if there is one."""


def admit(line: Line, host: Host) -> Admitted:
    """Open the line's state directory, and fill it first if it begins with another one's state.

    Raises:
        Ended: the run has finished, its state cannot be used, or the user has not confirmed a difference.
        StoreError: it cannot be read.
    """
    directory = checks.opened("--state-dir", line.extra["state_dir"])
    folder = directory.folder
    try:
        checks.check_access(line, directory)
        if "state_from" in line.given:
            branching.branch(line, directory, partial(prepare, folder))
        found, branch = survey(folder), folder.ledger.branch()
        check_task(line, host.environ, directory, lease.last_number(folder.store))
        if found.usable:
            checks.check_arguments(line, directory, found.usable)
        if finish := lease.finish_of(folder.store):
            _check_finished(line, host, directory, found, finish)
        if found.usable is None and branch and folder.ledger.saved() is None:
            raise Ended(FAILED_EXIT, f"{directory} has only a part of its first state. To complete it, add --state-from {branch.given}. {AFRESH}")  # fmt: skip
        if found.usable is None and found.lost:
            raise Ended(FAILED_EXIT, _unusable(directory, found))
        _create(folder)
    except StoreError as error:
        raise StoreError(f"{directory} cannot be used. {error.detail}") from None
    return Admitted(directory, found, branch.state.run if branch else None)


def prepare(folder: StateFolder) -> None:
    """Make a state directory ready to be written, and private unless the user has shared it. It raises ``StoreError``."""
    _create(folder)
    if folder.root is None:
        return
    try:
        has_closed = privacy.close(folder.root, is_first_use=folder.ledger.saved() is None)
    except OSError as error:
        raise StoreError(f"{error.filename} cannot be created: {error.strerror}.") from None
    if has_closed:
        say(f"other users can no longer read the states in {folder.place}; chmod shares them again")


def check_ranks(line: Line, admitted: Admitted, rank_counts: range) -> None:
    """Raise ``Ended`` if the state is of another number of ranks, and the user has not confirmed that."""
    if state := admitted.found.usable:
        checks.check_same(line, admitted.directory, state, changes.in_ranks(state.rank_count, rank_counts))  # fmt: skip


def check_task(line: Line, environ: Mapping[str, str], directory: Directory, last_run: int) -> None:
    """Raise ``Ended`` if this task of a job array would take another task's work for its own, unconfirmed.

    Tasks may also be meant to continue each other. If the script's file does not name the index, the ranks decide by its values.
    """
    folder, task = directory.folder, scheduler.array_task(environ)
    if task is None or line.extra.get("accept_changes"):
        return
    tasks = folder.ledger.tasks(last_run)
    if not tasks or task.number in tasks:
        return
    is_told_apart = task.variable.encode() in _script_of(line)
    if lease.finish_of(folder.store) or (is_told_apart and folder.whole_states()):
        raise Ended(
            USAGE_EXIT,
            f"{directory} has the run of {numbered('task', tasks)} of a job array, and this is task {task.number}. Give each task "
            f"its own, as in --state-dir state/${task.variable}. To continue the other's run anyway, add --accept-changes.",
        )


def finish_for(line: Line) -> Finish:
    """Return what a later command is compared with, once this one has finished."""
    text = _script_of(line)
    digest = hashlib.sha256(text).hexdigest() if text else ""
    return Finish(script=digest, arguments=arguments.of_line(line))


def _script_of(line: Line) -> bytes:
    with suppress(OSError), open(line.script, "rb") as file:  # a module has no such file
        return file.read()
    return b""


def _create(folder: StateFolder) -> None:
    if folder.root is not None and "://" not in folder.place:  # a URL's folder is a mount
        with suppress(OSError):  # the store reports it
            privacy.create(folder.root)
    folder.store.health()


def _check_finished(
    line: Line, host: Host, directory: Directory, found: Survey, finish: Finish
) -> None:
    """Raise ``Ended`` unless the user has asked to train on. The exit code is 0 only if the command seems the same."""
    if line.extra.get("accept_changes") and (found.usable or found.lost):
        if found.usable and (step := found.usable.name.step) < finish.step:
            say(f"the run had finished at step {finish.step}, and its last state is of step {step}, so it is extended from there")  # fmt: skip
        return
    state, own = found.usable, finish_for(line)
    for change in _differences(line, host, state, finish, own):
        checks.check_same(line, directory, state, change)
    train_on = "To train on from its last state, add --accept-changes. " if state else ""
    raise Ended(
        0,
        f"the run in {directory} has finished, so nothing is started. Its environment, data and other files were not "
        f"compared with today's. {train_on}{AFRESH}",
    )


def _differences(
    line: Line, host: Host, state: State | None, finish: Finish, own: Finish
) -> list[str]:
    found = []
    if line.nnodes[1] == 1 and state:  # several hosts may differ in their ranks and arguments
        found.append(changes.in_ranks(state.rank_count, range(host.ranks, host.ranks + 1)))
    elif line.nnodes[1] == 1 and finish.arguments:
        found.append(changes.in_arguments([finish.arguments], own.arguments))
    if finish.script and own.script and finish.script != own.script:
        found.append(f"{line.script} has changed since the run finished")
    return found


def _unusable(directory: Directory, found: Survey) -> str:
    name, flaw = next(iter(found.lost.items()))
    which = "a state" if name == UNKNOWN else f"the state of step {name.step}"
    return (
        f"{directory} has had {which}, which cannot be used: {flaw}. It has no other that can, so nothing is started. "
        f"If it is still being copied, run the command again afterwards, or else restore it from a backup. {AFRESH}"
    )

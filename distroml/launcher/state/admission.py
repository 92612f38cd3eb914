"""Whether a run may start with what its state directory holds, and each host's way into it.

The checks read the files of all ranks. In a run of few hosts each makes them before the rendezvous, so a refusal comes at
once and changes no file. In a larger one only the owner does, and leaves its verdict for the others.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from functools import partial
from typing import NamedTuple

from distroml.common.text.quantities import numbered
from distroml.errors import Conflict, StoreError
from distroml.launcher.cluster import Cluster, Ended, Host
from distroml.launcher.console import FAILED_EXIT, USAGE_EXIT, say
from distroml.launcher.state import (
    arguments,
    branching,
    changes,
    checks,
    privacy,
    retention,
    scheduler,
)
from distroml.launcher.state.checks import AFRESH, Directory
from distroml.runtime.checkpoint.kept import lease
from distroml.runtime.checkpoint.kept.folder import StateFolder
from distroml.runtime.checkpoint.kept.format import State
from distroml.runtime.checkpoint.kept.lease import Finish, Lease, Refused, Start
from distroml.runtime.checkpoint.kept.ledger import UNKNOWN
from distroml.runtime.checkpoint.kept.ownership import Hosts
from distroml.runtime.checkpoint.kept.survey import Survey, survey
from distroml.runtime.storage.stores.interface import ProbingStore
from distroml.spec import FEW_HOSTS
from distroml.spec.frameworks.torchrun import Line


class Admitted(NamedTuple):
    """A state directory with which a host may go to the rendezvous."""

    directory: Directory
    found: Survey | None
    """Is None if the checks are left to the owner."""


def admit(line: Line, host: Host) -> Admitted:
    """Open the line's state directory, and make the checks that precede the rendezvous.

    Raises:
        Ended: the run has finished, its state cannot be used, or the user has not confirmed a difference.
        StoreError: it cannot be read.
    """
    directory = checks.opened("--state-dir", line.extra["state_dir"])
    if isinstance(store := directory.folder.store, ProbingStore):
        store.adopt("")  # only the owner probes
    with _naming(directory):
        if line.nnodes[1] <= FEW_HOSTS:
            return Admitted(directory, _examine(line, host, directory))
        checks.check_readable(directory)
        # A host that comes after the run's end would wait in vain for the others.
        finish, own = lease.finish_of(store), finish_for(line)
        is_same = finish and (finish.script, finish.arguments) == (own.script, own.arguments)
        if is_same and not line.extra.get("accept_changes"):
            check_task(line, host.environ, directory, lease.last_number(store))
            raise _finished(directory, has_state=directory.folder.ledger.saved() is not None)
    return Admitted(directory, None)


def enter(line: Line, host: Host, cluster: Cluster, admitted: Admitted) -> Lease:
    """Return this host's share in the directory, once the run's owner has taken it.

    Raises:
        Ended: another run uses the directory, or a check that was left for now has failed.
        StoreError: the directory cannot be used.
    """
    directory, found = admitted
    folder, rank_counts = directory.folder, cluster.rank_counts or range(host.ranks, host.ranks + 1)

    def as_owner(last_run: int) -> Start:
        try:
            seen = found or _examine(line, host, directory)
            _check_ranks(line, directory, seen, rank_counts)
            # Another task may have used the directory since this one was admitted.
            check_task(line, host.environ, directory, last_run)
        except Ended as end:
            raise Refused(end.exit_code, str(end)) from None
        prepare(folder)
        retention.take_over(directory, seen)
        branch = folder.ledger.branch()
        return Start(state=seen.usable, branched_run=branch.state.run if branch else None)

    if found is not None:
        _check_ranks(line, directory, found, rank_counts)
    hosts = Hosts(*line.nnodes) if cluster.rank_counts else None
    with _naming(directory):
        # Closing a folder would hide from the owner who could write it.
        prepare(folder, may_close=False)
        try:
            held = Lease(folder.store, cluster.key, say, as_owner, partial(_cleared, folder), hosts)
        except Conflict as error:
            text = f"--state-dir {folder.place} cannot be used: {error.detail} End that run, or name another directory."
            raise Ended(FAILED_EXIT, text) from None
        except Refused as refused:
            raise Ended(refused.exit_code, str(refused)) from None
        try:
            if found is None and held.start.state:
                checks.check_arguments(line, directory, held.start.state, host.ranks)
            if task := scheduler.array_task(host.environ):
                folder.ledger.note_task(held.number, task.number)
        except BaseException:
            held.close()
            raise
    return held


def prepare(folder: StateFolder, *, may_close: bool = True) -> None:
    """Make a state directory ready to be written, and private unless the user has shared it. It raises ``StoreError``."""
    if folder.root is None:
        return
    _create(folder)
    try:
        has_closed = privacy.close(folder.root, is_first_use=may_close and folder.ledger.saved() is None)  # fmt: skip
    except OSError as error:
        raise StoreError(f"{error.filename} cannot be created: {error.strerror}.") from None
    if has_closed:
        say(f"other users can no longer read the states in {folder.place}; chmod shares them again")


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


def _examine(line: Line, host: Host, directory: Directory) -> Survey:
    """Make all checks of a directory, and fill it first if it begins with another one's state."""
    folder = directory.folder
    checks.check_access(line, directory)
    if "state_from" in line.given:
        branching.branch(line, directory, partial(prepare, folder))
    found, branch = survey(folder), folder.ledger.branch()
    check_task(line, host.environ, directory, lease.last_number(folder.store))
    if found.usable:
        checks.check_arguments(line, directory, found.usable, host.ranks)
    if finish := lease.finish_of(folder.store):
        _check_finished(line, host, directory, found, finish)
    if found.usable is None and branch and folder.ledger.saved() is None:
        raise Ended(FAILED_EXIT, f"{directory} has only a part of its first state. To complete it, add --state-from {branch.given}. {AFRESH}")  # fmt: skip
    if found.usable is None and found.lost:
        raise Ended(FAILED_EXIT, _unusable(directory, found))
    if folder.root is not None:
        _create(folder)
        folder.store.health()
    return found


@contextmanager
def _naming(directory: Directory) -> Iterator[None]:
    try:
        yield
    except StoreError as error:
        raise StoreError(f"{directory} cannot be used. {error.detail}") from None


def _check_ranks(line: Line, directory: Directory, found: Survey, rank_counts: range) -> None:
    """Raise ``Ended`` if the state is of another number of ranks, and the user has not confirmed that."""
    if state := found.usable:
        checks.check_same(line, directory, state, changes.in_ranks(state.rank_count, rank_counts))


def _cleared(folder: StateFolder) -> None:
    say(
        f"--state-dir {folder.place} was deleted while this run used it, with all its states. New ones are still "
        "saved there. If the script clears a folder that holds it, its next start deletes them too: move the "
        "directory out of that folder first"
    )
    prepare(folder)


def _script_of(line: Line) -> bytes:
    with suppress(OSError), open(line.script, "rb") as file:  # a module has no such file
        return file.read()
    return b""


def _create(folder: StateFolder) -> None:
    if folder.root is not None and "://" not in folder.place:  # a URL's folder is a mount
        with suppress(OSError):  # the first write reports it
            privacy.create(folder.root)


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
    raise _finished(directory, has_state=state is not None)


def _finished(directory: Directory, *, has_state: bool) -> Ended:
    train_on = "To train on from its last state, add --accept-changes. " * has_state
    return Ended(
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

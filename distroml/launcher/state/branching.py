"""``--state-from``: begins a new state directory with a copy of one state of another, which is only read.

The choice of the state is recorded first, and that it is whole last. In between, any number of hosts copy what is
missing, and so does the next start after a crash.
"""

from __future__ import annotations

import os
import random
from collections.abc import Callable

from distroml.errors import Conflict, StoreError
from distroml.launcher import options
from distroml.launcher.cluster import Ended
from distroml.launcher.console import USAGE_EXIT, say
from distroml.launcher.state import checks
from distroml.launcher.state.checks import Directory
from distroml.runtime.checkpoint.kept import lease, survey
from distroml.runtime.checkpoint.kept.folder import StateFolder, in_parallel
from distroml.runtime.checkpoint.kept.format import State, StateName
from distroml.runtime.checkpoint.kept.ledger import Branch
from distroml.spec.frameworks.torchrun import Line


def branch(line: Line, target: Directory, prepare: Callable[[], None]) -> None:
    """Copy the chosen state into ``target``, unless an earlier start has done so.

    Args:
        prepare: makes ``target`` ready to be written. It is not called before all checks have passed.

    Raises:
        Ended: the state cannot be used, or ``target`` is not new.
        StoreError: a store has failed.
    """
    given, step = options.state_from(line)
    source, folder = checks.opened("--state-from", given), target.folder
    if _is_same(source.folder, folder):
        raise Ended(USAGE_EXIT, f"{source} is also the --state-dir. To go back, name a new --state-dir; the later states then stay where they are.")  # fmt: skip
    is_used = bool(lease.last_number(folder.store) or folder.states())
    begun = folder.ledger.branch()  # last, since it precedes what another host adds
    if begun is None and is_used:
        raise Ended(USAGE_EXIT, f"{target} has a run of its own. To start from {given}, name a new --state-dir. To continue that run, leave out --state-from.")  # fmt: skip
    if begun is not None:
        _check_begun(target, begun, source, step)
        if folder.ledger.saved() is not None:
            return
    checks.check_access(line, source)
    state = _chosen(source, step, begun.state if begun else None)
    checks.check_arguments(line, source, state)
    prepare()
    begun = folder.ledger.begin_branch(Branch(state=state.name, source=source.folder.place, given=given))  # fmt: skip
    if begun.state != state.name:  # another host was first, while the source has gained a state
        _check_begun(target, begun, source, step)
        state = _chosen(source, step, begun.state)
    say(f"copies the state of step {state.name.step} from {given} to {target.given}")
    _copy(source.folder, state, folder)


def _is_same(first: StateFolder, second: StateFolder) -> bool:
    if first.root and second.root:
        return os.path.realpath(first.root) == os.path.realpath(second.root)
    return first.place.rstrip("/") == second.place.rstrip("/")


def _check_begun(target: Directory, begun: Branch, source: Directory, step: int | None) -> None:
    is_from_there = begun.given == source.given or begun.source == source.folder.place
    if not is_from_there or step not in (None, begun.state.step):
        raise Ended(
            USAGE_EXIT,
            f"{target} has begun with step {begun.state.step} of {begun.given}. To start from another state, name a new "
            "--state-dir. To continue this one, leave out --state-from.",
        )


def _chosen(source: Directory, step: int | None, name: StateName | None) -> State:
    """Return the state called ``name``, or else the newest one of that step."""
    whole = source.folder.whole_states()
    step = name.step if name else step
    fitting = (state for state in whole if step in (None, state.name.step))
    if (state := next((state for state in fitting if name in (None, state.name)), None)) is None:
        steps = ", ".join(str(state.name.step) for state in whole)
        problem = f" of step {step}; it has these steps: {steps}" if whole else "; name the --state-dir of an earlier run"  # fmt: skip
        raise Ended(USAGE_EXIT, f"{source} has no whole state{problem}.")
    if flaw := survey.flaw_of(source.folder, state):
        raise Ended(USAGE_EXIT, f"the state of step {state.name.step} in {source} cannot be used: {flaw}. 'distroml checkpoint list' shows the others.")  # fmt: skip
    return state


def _copy(source: StateFolder, state: State, target: StateFolder) -> None:
    def check() -> None:
        if target.ledger.saved() is not None:
            raise Conflict("Another host has finished the copy.")

    try:
        files = in_parallel(lambda rank: source.open(state, rank), range(state.rank_count))
        packs = [*{pack.path for file in files for pack in file.header.packs}]
        # Hosts begin at different ones, and skip what the others have copied.
        random.SystemRandom().shuffle(packs)
        for paths in (packs, [file.path for file in files]):
            target.copy_from(source, paths, check)
        check()
        target.ledger.note_saved(state.name)
    except (StoreError, Conflict) as error:
        if target.ledger.saved() is None:
            raise StoreError(
                f"The state of step {state.name.step} could not be copied. {error.detail} The same command tries again. "
                "If a run deletes the state meanwhile, pin another, and name a new --state-dir."
            ) from None

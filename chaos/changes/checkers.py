"""The promises about continuing a run, as pure functions of a history.

They know the plan, the terminal and what the folders held. Of DistroML, they know only that a state directory has
``runs/`` and ``records/`` beside its states, and that all else that it keeps in a project has a dot in front.
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import Callable, Iterator
from itertools import pairwise, zip_longest
from typing import NamedTuple

from chaos.changes import composer
from chaos.changes.composer import TABLE
from chaos.changes.plans import OF_VALUES, Change, Damage, Ending, Plan
from chaos.changes.records import History, Start
from chaos.files.records import Files
from chaos.records import Violation

SHOWN_PATHS, SHOWN_CHARACTERS = 4, 600
_NAMES = {
    Change.RATE_ARGUMENT: r"--lr\b|args\.lr",
    Change.RATE_VARIABLE: rf"{composer.RATE}|optimizer\W+1\W+lr",
    Change.RATE_CONFIG: rf"{composer.CONFIG}|bias_rate",
    Change.STEPS: r"--steps\b|args\.steps",
    Change.OUT: r"--out\b|args\.out|'out'",
    Change.DATA: rf"{composer.DATA}|'data'",
    Change.TASK: rf"{composer.TASK}|'seed'",
    Change.LIBRARY_VALUE: composer.LIBRARY,
    Change.LIBRARY: composer.LIBRARY,
    Damage.PACKS_MISSING: "damaged|packs/",
    Damage.BITS_FLIPPED: "damaged|packs/",
    Damage.ALL_CUT: "damaged|states/",
    Damage.NEWEST_CUT: "damaged|states/",
    Damage.WRITABLE: "writ(e|able)|written by",
    Damage.CLASS_GONE: rf"{composer.LIBRARY}|Meter|Average",
}
"""The words by which a user recognizes each cause in a message."""
_RUINS = (Damage.PACKS_MISSING, Damage.BITS_FLIPPED, Damage.ALL_CUT)
"""The kinds of damage that leave no usable state."""
_DATE = re.compile(r"\d{8}-\d{6}-\d{6}")


class Chain(NamedTuple):
    """A plan with its history."""

    plan: Plan
    history: History

    @property
    def own(self) -> list[Start]:
        """The starts that are not a neighbor's."""
        return [start for start in self.history.starts if not start.setting.is_neighbor]

    @property
    def has_finished(self) -> bool:
        last = self.own[-1]
        has_trained = last.setting.steps - 1 in last.heard.steps
        return last.run == len(self.plan.links) and last.heard.code == 0 and has_trained

    def changes_before(self, start: Start) -> tuple[Change, ...]:
        """Return what the user has changed since the last run that trained."""
        return self.plan.links[start.run - 1].changes if start.run else ()

    def values_before(self, start: Start) -> list[Change]:
        return [change for change in self.changes_before(start) if change in OF_VALUES]


def asks_first(chain: Chain) -> Iterator[str]:
    """A changed value, or a state that strangers can write, is refused until the user has confirmed it."""
    for start in chain.own:
        causes = [*chain.values_before(start), *[Damage.WRITABLE] * (start.damage is Damage.WRITABLE)]  # fmt: skip
        if causes and not start.is_confirmed and start.heard.steps:
            yield f"{start} was not refused, despite {', '.join(causes)}"


def continues(chain: Chain) -> Iterator[str]:
    """A start with a sound state trains if no value has changed, or if the user has confirmed the change."""
    for start in chain.own:
        has_new_key = chain.plan.script.has_key_argument and Change.TOKEN in chain.changes_before(start)  # fmt: skip
        may_ask = not start.is_confirmed and (chain.values_before(start) or has_new_key)
        if not (start.heard.steps or (start.is_refused and (start.damage or may_ask))):
            after = ", ".join(chain.changes_before(start)) or "no change"
            yield f"{start} did not train after {after}: {_last_words(start)}"


def work_kept(chain: Chain) -> Iterator[str]:
    """A run goes on from its newest state, which a signal leaves at the last step. Damage never leads to step 0."""
    trained = [start for start in chain.own if start.heard.steps]
    for earlier, start in pairwise(trained):
        first, last = start.heard.steps[0], earlier.heard.steps[-1]
        if first == 0:
            yield f"{start} began again at step 0"
        elif start.damage in _RUINS:
            yield f"{start} went on from step {first}, although no state was sound"
        elif start.damage is Damage.NEWEST_CUT:
            continue
        elif first != start.saved_step:
            yield f"{start} went on from step {first}, but its newest state is of step {start.saved_step}"
        elif earlier.heard.ending in (Ending.SIGTERM, Ending.SIGINT) and first < last:
            yield f"{start} went on from step {first}, but {earlier.heard.ending} came in step {last}"


def ends_as_told(chain: Chain) -> Iterator[str]:
    """A run that trains goes on until the harness ends it, or finishes with 0."""
    for start in chain.history.starts:
        heard = start.heard
        is_whole = heard.code == 0 and start.setting.steps - 1 in heard.steps
        is_due = heard.steps or start.setting.is_neighbor
        if is_due and (heard.code is None or (heard.ending is Ending.FINISH and not is_whole)):
            yield f"{start} ended with {heard.code} after the steps {heard.steps[-1:]}: {_last_words(start)}"


def refusal_changes_nothing(chain: Chain) -> Iterator[str]:
    """A refusal leaves every file as it was, apart from the leases and the runs' records."""
    for start in chain.own:
        state = f"{start.setting.project}/{start.setting.state}"
        changed = [path for path in _changed(start) if not _is_within(path, f"{state}/runs", f"{state}/records")]  # fmt: skip
        if start.is_refused and changed:
            yield f"{start} was refused, but has changed {_some(changed)}"


def changes_named(chain: Chain) -> Iterator[str]:
    """A refusal names a cause. Before a run trains, the terminal has named each changed value and library."""
    for start in chain.own:
        causes: list[Change | Damage] = [*chain.values_before(start), *filter(None, [start.damage])]
        if start.is_refused and causes and not any(_names(start, cause) for cause in causes):
            yield f"{start} was refused without a word of {', '.join(causes)}: {_last_words(start)}"
        if start.heard.steps:
            tries = [other for other in chain.own if other.run == start.run]
            for change in filter(_NAMES.__contains__, chain.changes_before(start)):
                if not any(_names(other, change) for other in tries):
                    yield f"{start} has trained, and nothing has named {change}"


def others_untouched(chain: Chain) -> Iterator[str]:
    """A run changes nothing of an original, an earlier output folder or another run, nor their lines in the table."""
    for start in chain.history.starts:
        setting, project = start.setting, start.setting.project
        own = [f"{project}/{name}" for name in (setting.out, setting.state, TABLE)]
        changed = [
            path
            for path in _changed(start)
            if not (path.startswith(f"{project}/.") or path == f"{project}/runs")
            and not _is_within(path, *own)
        ]
        if changed:
            yield f"{start} in {project}/{setting.out} has changed {_some(changed)}"
        before, after = (
            [line for line in _lines(files, own[-1]) if not line.startswith(f"{setting.name},")]
            for files in (start.before, start.after)
        )
        if before != after:
            yield f"{start} has left {len(after)} of the other runs' {len(before)} lines in {TABLE}"


def secrets_kept(chain: Chain) -> Iterator[str]:
    """No credential is shown or stored, the steps use the newest, and no other user can read a state."""
    for start in chain.history.starts:
        if composer.SECRET in start.heard.terminal:
            yield f"{start} has shown a credential"
        if start.leaks:
            yield f"after {start}, a credential is in {_some([*start.leaks])}"
        if start.heard.credentials - {_credentials(chain.plan, start)}:
            yield f"{start} has used the credentials of an earlier start"
        if start.readable and start.damage is not Damage.WRITABLE:
            yield f"after {start}, other users can read {_some([*start.readable])}"


def same_as_oracle(chain: Chain) -> Iterator[str]:
    """A finished chain has the oracle's weights, checkpoints, options, log and results, bit for bit."""
    if (oracle := chain.history.oracle) is None:
        return
    last = chain.own[-1]
    project, out = last.setting.project, last.setting.out
    ours, theirs = _below(last.after, f"{project}/{out}"), _below(oracle, f"project/{out}")
    if len(dates := {date for path in ours for date in _DATE.findall(path)}) > 1:
        yield f"{out} has {len(dates)} dated folders"
        return
    ours, theirs = ({_DATE.sub("DATE", path): entry for path, entry in files.items()} for files in (ours, theirs))  # fmt: skip
    for path in sorted(ours.keys() | theirs.keys()):
        if path not in ours or path not in theirs:
            yield f"{out}/{path} {'is missing' if path in theirs else 'is left over'}"
        elif ours[path].content != theirs[path].content:
            detail = _difference(_lines(ours, path), _lines(theirs, path))
            yield f"{out}/{path} differs from the oracle's{detail}"
    # Lines that a neighbor's have followed cannot be cut, so the last line of each step counts.
    own, due = (
        [*{line.split(",")[1]: line for line in lines if line.startswith(f"{last.setting.name},")}.values()]
        for lines in (_lines(last.after, f"{project}/{TABLE}"), _lines(oracle, f"project/{TABLE}"))
    )  # fmt: skip
    if own != due:
        yield f"{TABLE} differs from the oracle's{_difference(own, due)}"


def counts(chain: Chain) -> Iterator[str]:
    """The harness has ended each run as planned, and the oracle has had its say."""
    for start, link in ((s, chain.plan.links[s.run]) for s in chain.own if s.run < len(chain.plan.links)):  # fmt: skip
        if start.heard.steps and start.heard.ending is not link.ending:
            yield f"{start} was over before its {link.ending}"
    if chain.has_finished and chain.history.oracle is None:
        yield "the oracle has failed"


CHECKERS: dict[str, Callable[[Chain], Iterator[str]]] = {
    checker.__name__: checker
    for checker in (asks_first, continues, work_kept, ends_as_told, refusal_changes_nothing, changes_named, others_untouched, secrets_kept, same_as_oracle, counts)
}  # fmt: skip


def judge(chain: Chain) -> list[Violation]:
    """Return what all checkers find. Each one's first violation comes first, since a fault recurs in every start."""
    found = ([Violation(checker=name, what=what) for what in checker(chain)] for name, checker in CHECKERS.items())  # fmt: skip
    return [violation for row in zip_longest(*found) for violation in row if violation]


# --- reading a start --------------------------------------------------------------------------------------------


def _changed(start: Start) -> list[str]:
    before, after = ({(path, entry.content, entry.mode) for path, entry in files.items()} for files in (start.before, start.after))  # fmt: skip
    return sorted({path for path, _, _ in before ^ after})


def _is_within(path: str, *places: str) -> bool:
    return any(f"{path}/".startswith(f"{place}/") for place in places)


def _below(files: Files, folder: str) -> Files:
    """Return the files in a folder by their paths in it, apart from hidden ones."""
    inner = {path.removeprefix(f"{folder}/"): entry for path, entry in files.items() if path.startswith(f"{folder}/")}  # fmt: skip
    return {path: entry for path, entry in inner.items() if "/." not in f"/{path}"}


def _lines(files: Files, path: str) -> list[str]:
    return files[path].text.splitlines() if path in files else []


def _difference(ours: list[str], theirs: list[str]) -> str:
    pairs = (pair for pair in zip_longest(ours, theirs) if pair[0] != pair[1])
    return next((f": {own!r} stands for {due!r}" for own, due in pairs), "")


def _names(start: Start, cause: Change | Damage) -> bool:
    """Return whether DistroML's own lines name a cause. A traceback may quote any line of the script."""
    notices = (line for line in start.heard.terminal.splitlines() if line.startswith("distroml"))
    return any(re.search(_NAMES[cause], line) for line in notices)


def _last_words(start: Start) -> str:
    return " ".join(start.heard.terminal.splitlines())[-SHOWN_CHARACTERS:]


def _credentials(plan: Plan, start: Start) -> str:
    words = [*composer.variables(start.setting).values(), *composer.arguments(plan.script, start.setting)]  # fmt: skip
    secrets = "".join(word for word in words if word.startswith(composer.SECRET))
    return hashlib.sha256(secrets.encode()).hexdigest()


def _some(paths: list[str]) -> str:
    more = len(paths) - SHOWN_PATHS
    return ", ".join(paths[:SHOWN_PATHS]) + f" and {more} more" * (more > 0)

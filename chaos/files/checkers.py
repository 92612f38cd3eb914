"""The promises about files, as pure functions of a history.

They know the plan and what the folders held, and nothing of how DistroML works. Their one assumption is that whatever it
keeps for itself lies below a name that begins with a dot, which no script uses.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from typing import NamedTuple, TypeVar

from msgspec import Struct
from msgspec.structs import replace

from chaos.files import catalog
from chaos.files.plans import STEPS, Link, Loop, Output, Plan, Series
from chaos.files.records import (
    FOLDER,
    LINK,
    Event,
    Exited,
    Files,
    Hindered,
    Looked,
    Readied,
    Record,
    Said,
    Saved,
    Struck,
    When,
    Wrote,
)
from chaos.records import COUNTS, Violation

HELD_ROUNDS = 3
"""The bound on old versions that are held for a recovery, in multiples of the most that the script has at a time."""
KEPT_ROUNDS = 2
"""What each failure may add to that."""
SLACK_BYTES = 2**19
_VOLATILE = "/lock.mdb"
"""LMDB's table of readers, which holds process ids."""
_E = TypeVar("_E", bound=Event)


class Run(Struct, frozen=True):
    """A plan with its history under ``distroml-run`` and, if it was played there too, under torchrun."""

    plan: Plan
    history: Sequence[Record]
    torchrun: Sequence[Record] | None = None

    def all(self, kind: type[_E]) -> list[_E]:
        return [record for record in self.history if isinstance(record, kind)]

    @property
    def end(self) -> Looked | None:
        """The last look, if the run has finished."""
        return self.all(Looked)[-1] if Exited(code=0) in self.history else None

    @property
    def terminal(self) -> str:
        """The terminal's text without its line breaks, which may fall anywhere in a message."""
        lines = (said.text.removeprefix("distroml-run:").strip() for said in self.all(Said))
        return " ".join(lines)


class Recovery(NamedTuple):
    """The looks around a failure, between which the script has run its setup and no step."""

    before: Looked
    after: Looked
    earlier: Sequence[Record]
    """The history up to the failure."""
    meanwhile: Sequence[Record]


def recoveries(run: Run) -> Iterator[Recovery]:
    failure: tuple[int, Looked] | None = None
    for index, record in enumerate(run.history):
        if isinstance(record, Looked) and record.when is When.FAILURE:
            failure = index + 1, record
        elif isinstance(record, Looked) and record.when is When.RECOVERED and failure:
            yield Recovery(failure[1], record, run.history[: failure[0]], run.history[failure[0] : index])  # fmt: skip


# --- without a failure ------------------------------------------------------------------------------------------


def same_as_torchrun(run: Run) -> Iterator[str]:
    """Without a failure, the script's files equal torchrun's before each step, and the whole site does at the end."""
    reference = () if run.plan.kills else run.torchrun or ()
    expected = {(r.when, r.step): r.files for r in reference if isinstance(r, Looked)}
    told: set[str] = set()
    for look in run.all(Looked):
        if (theirs := expected.get((look.when, look.step))) is None:
            continue
        ours = look.files if look.when is When.END else visible(look.files)
        for path in sorted((ours.keys() | theirs.keys()) - told):
            found, wanted = _described(ours, path), _described(theirs, path)
            if found != wanted and not (path.endswith(_VOLATILE) and path in ours.keys() & theirs):
                told.add(path)
                yield f"{look}, {path} is {found}, but under torchrun it is {wanted}"


def standby_changes_nothing(run: Run) -> Iterator[str]:
    """While all ranks are held and standby processes start or rehearse, no file is touched."""
    looks = run.all(Looked)
    for index, look in enumerate(looks):
        if look.when is When.READY:
            before, after = visible(looks[index - 1].files), visible(look.files)
            for path in sorted(before.keys() | after.keys()):
                if before.get(path) != after.get(path):
                    was, now = _described(before, path), _described(after, path)
                    change = "was written again" if was == now else f"went from {was} to {now}"
                    yield f"while the ranks were held before step {look.step}, {path} {change}"


# --- with failures ----------------------------------------------------------------------------------------------


def finishes(run: Run) -> Iterator[str]:
    """The run ends with 0, as it does under torchrun with restarts."""
    for exited in run.all(Exited):
        if exited.code is None:
            looks = run.all(Looked)[:-1]
            yield f"the run made no more progress; it was last seen {looks[-1] if looks else 'starting'}"
        elif exited.code:
            errors = [said.text for said in run.all(Said) if "Error" in said.text]
            yield f"the run ended with {exited.code}: {errors[0] if errors else 'see its terminal'}"


def others_writes_kept(run: Run) -> Iterator[str]:
    """What the second program wrote is in its place after each recovery, and at the end unless a step has replaced it."""
    yield from (f"the second program failed: {record.why}" for record in run.all(Hindered))
    due: list[tuple[Looked, list[Wrote]]] = []
    for before, after, earlier, meanwhile in recoveries(run):
        intact = [r for r in earlier if isinstance(r, Wrote) and _has(before.files, r)]
        due.append((after, intact + [r for r in meanwhile if isinstance(r, Wrote)]))
    due += [(run.all(Looked)[-1], [wrote for wrote in run.all(Wrote) if wrote.is_lasting])]
    told: set[str] = set()
    for look, writes in due:
        for wrote in writes:
            if not _has(look.files, wrote) and wrote.path not in told:
                told.add(wrote.path)
                yield f"{look}, {wrote.path} lacks the second program's {wrote.text!r}"


def checkpoints_kept(run: Run) -> Iterator[str]:
    """A recovery leaves each series a whole checkpoint, keeps and names the newest, and tears none. The last is there at the end."""
    for series in run.plan.series:
        for recovery in recoveries(run):
            for problem in _harm_to(series, recovery, run):
                yield f"{recovery.after}, {problem}"
        if run.end:
            whole = _whole(series, run.history, run.end.files)
            if series.steps[-1] not in {save.step for save in whole}:
                yield f"{run.end}, {series.stem} lacks its last save, of step {series.steps[-1]}"


def _harm_to(series: Series, recovery: Recovery, run: Run) -> Iterator[str]:
    before, after, earlier, _ = recovery
    if not (whole := _whole(series, earlier, before.files)):
        return  # the kill has hit the only one
    saves = _saves(series, earlier)
    newest, left = max(whole, key=lambda save: save.step), _whole(series, earlier, after.files)
    # A recovery that goes back to before the first save may take that save away, if it keeps it.
    must_have_one = run.plan.loop is Loop.UNMARKED or any(save.step < after.step for save in saves)
    if must_have_one and not left:
        yield f"{series.stem} has no whole save, though that of step {newest.step} was whole at the failure"
    if newest not in left:
        kept = {entry.content: path for path, entry in after.files.items()}
        if not set(newest.parts.values()) <= kept.keys():
            yield f"the newest save of {series.stem}, of step {newest.step}, exists nowhere"
        elif not _is_named(newest, after.files, run.terminal):
            yield f"the newest save of {series.stem} is in {kept[min(newest.parts.values())]}, and the terminal does not say so"
    looks = [record for record in earlier if isinstance(record, Looked)]
    for save in saves:
        if _is_torn(series, save, after.files) and not any(_is_torn(series, save, look.files) for look in looks):  # fmt: skip
            yield f"only a part of the save of step {save.step} is in {series.stem}"
    if series.rotation in catalog.LINKING and _leads_to_one(series, saves, before.files):
        is_due = must_have_one or f"{series.stem}-latest" in after.files
        if is_due and not _leads_to_one(series, saves, after.files):
            yield f"{series.stem}-latest no longer leads to a whole save"


def outputs_kept(run: Run) -> Iterator[str]:
    """No recovery destroys a file of a single step or a link. At the end, those files and appended logs have every step."""
    for output in run.plan.outputs:
        is_written_once = output.is_numbered and not output.is_shared
        for before, after, _, _ in recoveries(run) if is_written_once else ():
            contents = {entry.content for entry in after.files.values()}
            for path in map(output.path, output.steps):
                if path in before.files and before.files[path].content not in contents:
                    yield f"{after}, what {path} held at the failure exists nowhere"
        if run.end:
            yield from (f"{run.end}, {lack}" for lack in _lacks(output, run.plan, run.end.files))


def _lacks(output: Output, plan: Plan, files: Files) -> Iterator[str]:
    if output.is_numbered:
        yield from (f"{path} is missing" for path in map(output.path, output.steps) if path not in files)  # fmt: skip
    if output.link:
        entry, other = files.get(output.path()), files.get(output.other_name)
        is_symbolic = output.link is Link.SYMBOLIC
        if not (entry and other and (entry.content.startswith(LINK) if is_symbolic else entry.inode == other.inode)):  # fmt: skip
            yield f"{output.path()} is no longer linked to {output.other_name}"
    if catalog.WRITERS[output.writer].appends:
        for rank in range(plan.ranks if output.is_per_rank else 1):
            path = output.other_name if output.link else output.path(rank=rank)
            text = files[path].text if path in files else ""
            if missing := [step for step in output.steps if f"step {step};" not in text]:
                yield f"{path} lacks the lines of the steps {missing}"


def space_bounded(run: Run) -> Iterator[str]:
    """The space that hidden files take stays within a few times that of the script's own, however many steps pass."""
    own_bytes = max(_bytes(visible(look.files)) for look in run.all(Looked))
    failures = 0
    for record in run.history:
        failures += isinstance(record, Struck)
        if isinstance(record, Looked):
            held_bytes = _bytes(record.files) - _bytes(visible(record.files))
            if held_bytes > (HELD_ROUNDS + KEPT_ROUNDS * failures) * own_bytes + SLACK_BYTES:
                yield f"{record}, hidden files take {held_bytes} bytes, and the script's own never more than {own_bytes}"
                return


def counts(run: Run) -> Iterator[str]:
    """Everything that the plan calls for has happened. Otherwise the run proves too little to pass."""
    plan, struck = run.plan, [record.kill for record in run.all(Struck)]
    if not run.end:
        return
    yield from (f"there was no {kill}" for kill in plan.kills if kill not in struck)
    if len(list(recoveries(run))) < len(plan.kills):
        yield "the harness did not see the end of each recovery"
    if not {look.step for look in run.all(Looked)} >= set(range(STEPS)):
        yield "the harness did not see each step"
    if plan.awaits_standby and not any(r.has_settled and r.standbys for r in run.all(Readied)):
        yield "no standby process got ready"


CHECKERS: dict[str, Callable[[Run], Iterator[str]]] = {
    checker.__name__: checker
    for checker in (
        same_as_torchrun,
        standby_changes_nothing,
        finishes,
        others_writes_kept,
        checkpoints_kept,
        outputs_kept,
        space_bounded,
        counts,
    )
}


def judge(run: Run) -> list[Violation]:
    """Return what all checkers find. If they find anything under torchrun, the plan is at fault, and nothing can be said."""
    if run.torchrun is not None:
        plain = replace(run.plan, loop=Loop.UNMARKED, awaits_standby=False)
        if found := judge(Run(plain, run.torchrun)):
            return [Violation(checker=COUNTS, what=f"even under torchrun, {found[0].what}")]
    return [
        Violation(checker=name, what=what)
        for name, checker in CHECKERS.items()
        for what in checker(run)
    ]


# --- reading a look ---------------------------------------------------------------------------------------------


def _hidden_name(path: str) -> str:
    return next((name for name in path.split("/") if name.startswith(".")), "")


def visible(files: Files) -> Files:
    """Return the files of the script and the second program."""
    return {path: entry for path, entry in files.items() if not _hidden_name(path)}


def _bytes(files: Files) -> int:
    return sum({entry.inode: entry.size for entry in files.values()}.values())


def _described(files: Files, path: str) -> str:
    if (entry := files.get(path)) is None:
        return "missing"
    if entry.content == FOLDER or entry.content.startswith(LINK):
        return entry.content
    return f"{entry.size} bytes ({entry.content}, mode {entry.mode:o})"


def _has(files: Files, wrote: Wrote) -> bool:
    return wrote.path in files and wrote.text in files[wrote.path].text


def _saves(series: Series, history: Sequence[Record]) -> list[Saved]:
    return [r for r in history if isinstance(r, Saved) and r.series == series.name]


def _names(series: Series, files: Files) -> list[str]:
    """Return the paths at which the script looks for its saves."""
    return [
        path
        for path in files
        if path.startswith(series.stem)
        and "/" not in path.removeprefix(series.stem)
        and not path.endswith(".tmp")
    ]


def _parts_at(path: str, save: Saved, files: Files) -> int:
    found = (files.get(path + part) for part in save.parts)
    return sum(entry is not None and entry.content == digest for entry, digest in zip(found, save.parts.values(), strict=True))  # fmt: skip


def _whole(series: Series, history: Sequence[Record], files: Files) -> list[Saved]:
    """Return the saves of a history that are whole, and where the script would find them."""
    names = _names(series, files)
    return [
        save
        for save in _saves(series, history)
        if any(_parts_at(path, save, files) == len(save.parts) for path in names)
    ]


def _is_torn(series: Series, save: Saved, files: Files) -> bool:
    return any(0 < _parts_at(path, save, files) < len(save.parts) for path in _names(series, files))


def _leads_to_one(series: Series, saves: Sequence[Saved], files: Files) -> bool:
    path = f"{series.stem}-latest"
    if path in files and files[path].content.startswith(LINK):
        path = f"{series.place}/{files[path].content.removeprefix(LINK)}"
    return any(_parts_at(path, save, files) == len(save.parts) for save in saves)


def _is_named(save: Saved, files: Files, terminal: str) -> bool:
    """Return whether each file of a save is in sight, or below a hidden folder that the terminal mentions."""
    named = {entry.content for path, entry in files.items() if _hidden_name(path) in terminal}
    return set(save.parts.values()) <= named

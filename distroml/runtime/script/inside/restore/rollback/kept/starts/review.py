"""One rank's comparison of its start with the one that took the snapshot, and what follows from the differences."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from fractions import Fraction
from typing import Any, NamedTuple

from torch import Tensor, nn
from torch.optim import Optimizer

from distroml.common.text.quantities import counted
from distroml.runtime.script.inside import log
from distroml.runtime.script.inside.restore.rollback.blobs.tensors import Captured, State
from distroml.runtime.script.inside.restore.rollback.kept.starts import (
    hyperparameters,
    inputs,
    wording,
)
from distroml.runtime.script.inside.restore.rollback.kept.starts.version import Version, models_of
from distroml.runtime.script.inside.restore.rollback.network.peers import Peers, union
from distroml.runtime.script.inside.restore.rollback.plans import Digest
from distroml.runtime.script.inside.state import resizes
from distroml.runtime.script.inside.state.capture.digests import digests_of
from distroml.runtime.script.inside.state.capture.randomness import Randomness
from distroml.runtime.script.inside.state.edits import (
    by_ranks,
    credentials,
    edit,
    places,
    schedules,
    starts,
    translation,
)
from distroml.runtime.script.inside.state.edits.edit import Edit
from distroml.runtime.script.inside.state.edits.places import Places
from distroml.runtime.script.inside.state.edits.schedules import Schedule
from distroml.runtime.script.inside.state.edits.settings import EXTENT, SEED, Path, key_of
from distroml.runtime.script.inside.state.edits.starts import Start
from distroml.runtime.script.inside.state.variables.carried import is_within
from distroml.runtime.training.state.values.seeding import seed_all
from distroml.runtime.training.state.values.variables.search import spelled


class Occasion(NamedTuple):
    """The snapshot that a start is about to load."""

    subject: str = ""
    """What messages call it."""
    may_refuse: bool = False
    """Whether it is a kept state, and the user can confirm a change in another run. Otherwise its values stay."""
    is_confirmed: bool = False
    is_of_another_run: bool = False
    is_branch: bool = False


class Verdict(NamedTuple):
    """What keeps a start from loading its snapshot. It is the same on all ranks."""

    refusal: str = ""
    needs_trial: bool = False
    """Whether only a second start can tell the user's changes from values that differ in every start."""
    may_count_folders: bool = False
    """Whether the script may number its folders, which it shows only if the second start finds those of this one."""


def end_setup(state: State) -> None:
    """Note the hyperparameters that the script has given its optimizers, before any other state is loaded."""
    if (sources := log.rank().sources) is not None:
        sources.end_setup()
        hyperparameters.note(state.optimizers)


class Review:
    """One rank's comparison of its start with the one that took the snapshot. All ranks make the same calls.

    Methods that return a refusal return the same sentences on all ranks, or an empty string.

    Args:
        state_directory: where later runs will find this one's states, if they can.
    """

    def __init__(
        self, peers: Peers, say: Callable[[str], None], state_directory: str | None
    ) -> None:
        self._peers, self._say, self._sources = peers, say, log.rank().sources
        self._state_directory = state_directory
        self.edit: Edit | None = None
        self._occasion, self._is_checked = Occasion(), False
        self._saved: Version | None = None
        self._start: Start | None = None
        """The start whose values the run has. After a restart from memory, that is an earlier one."""
        self._causes: set[str] = set()
        """The inputs that differ on any rank."""
        self._drawn: set[str] = set()
        """The unseeded arrays, if data has changed. Nothing shows whether they were computed from that."""
        self._schedules: dict[Path, Schedule] = {}
        self._kept_rates: set[Path] = set()
        """The settings that follow the number of ranks, and yet keep the state's values, since the global batch does."""
        self._modules: Mapping[str, nn.Module] = {}
        self._optimizers: list[Optimizer] = []
        self._blobs: list[Tensor] = []
        self._digests: list[Digest] = []
        self._contents: object = None

    # --- for snapshots ---

    def note(self, state: State) -> None:
        """Note the script's models and hyperparameters, before a snapshot is loaded."""
        if self._sources is None:
            return
        self._modules, self._optimizers, self._contents = state.modules, state.optimizers, None
        end_setup(state)
        if not self._is_checked:
            # A restart from memory keeps the inputs of the run, and has no time to read its data.
            place = None if self._saved and not self._occasion.may_refuse else self._state_directory
            self._start = inputs.present_start(self._sources, place)

    @property
    def is_branch(self) -> bool:
        """Whether the selected snapshot is the state of another directory's run, whose folders are not this one's."""
        return self._occasion.is_branch

    @property
    def start(self) -> Start:
        assert self._start is not None
        return self._start

    def digests(self) -> list[Digest]:
        """Return the digests of the blobs that describe the script."""
        if (sources := self._sources) is None or (start := self._start) is None:
            return []
        checksums = [source.checksum for source in sources.files.copy().values()]
        contents = checksums, len(sources.written), sum(sources.data.copy().values())
        if contents != self._contents:
            start = start._replace(data=inputs.without_outputs(start.data, sources))
            version = Version.of(sources, start, len(self._peers.ranks), self._modules)
            self._contents, self._blobs = contents, version.blobs()
            self._digests = digests_of(self._blobs)
        return self._digests

    def added_to(self, captured: Captured) -> Captured:
        """Return a rank's state with the blobs of the last ``digests``."""
        count, outline = len(captured.tensors), captured.outline
        return captured._replace(
            tensors=[*captured.tensors, *self._blobs],
            outline=lambda digests: outline(digests[:count]),
        )

    # --- before a snapshot is loaded ---

    def open(self, blobs: Sequence[Tensor], occasion: Occasion) -> None:
        """Compare the files with those in a snapshot's blobs."""
        sources, texts, generated = self._sources, {}, set[str]()
        saved = self._saved = Version.of_blobs(blobs) if blobs and sources else None
        self._occasion, self._is_checked = occasion, False
        if saved and sources:
            sources.written.update(saved.written)
            generated = sources.written | {*filter(sources.is_fresh, saved.fresh)}
            for old, (checksum, text, is_code) in saved.files.items():
                name = sources.script if old == saved.script else old
                if is_code:
                    sources.look_up(name)
                if (now := sources.files.get(name)) and now.checksum != checksum:
                    texts[name] = text, credentials.withheld(now.text) * is_code
        if changed := self._everywhere(texts):
            changed -= self._everywhere(changed & generated)
        self._causes = changed
        if changed or resizes.current:
            found = self._begin_edit({name: texts[name] for name in changed & texts.keys()})
            found.changes_ranks = resizes.current is not None
            found.is_extra_rank = resizes.current is not None and resizes.current.is_extra_rank

    def check_settings(self, trial: Callable[[], Start | None], *, may_try: bool = True) -> Verdict:
        """Find the settings that the user has changed, and refuse them unless they are confirmed.

        Args:
            trial: returns an earlier start of this run that has had the same inputs, if there was one.
            may_try: whether a missing trial can still be made. Otherwise each unexplained difference is a change.
        """
        occasion, found = self._occasion, self.edit
        if self._is_checked or not (occasion.may_refuse or found):
            return Verdict()
        if not self._peers.agree(self._saved is not None, all):
            return Verdict()
        if not (occasion.may_refuse or resizes.current):
            self._keep_old_values()
            return Verdict()
        return self._compare(trial(), may_try=may_try)

    def refusal(self, problem: str) -> str:
        """Return the refusal of a snapshot from which the script cannot continue. It involves no other rank."""
        subject, _, is_confirmed, *_ = self._occasion
        if (resize := resizes.current) is not None:
            return wording.other_ranks(subject, resize.old_ranks, resize.new_ranks, problem)
        causes = self._causes or ["some values"] * bool(self.edit and self.edit.changed)
        return wording.unusable(causes, subject, problem, is_confirmed=is_confirmed)

    def saved_models(self) -> dict[str, nn.Module] | None:
        """Return the snapshot's models under their old names, if the edit has only added or renamed some."""
        now = models_of(self._modules)
        if self.edit is None or self._saved is None or self._saved.models == now:
            return None
        old = dict(self._saved.models)
        free, models = [model for model in now if model[0] not in old], {}
        for name, checksum in old.items():
            if name in self._modules:
                models[name] = self._modules[name]
            elif alike := [model for model in free if model[1] == checksum]:
                free.remove(alike[0])
                models[name] = self._modules[alike[0][0]]
        missing = [name for name in old if name not in models]
        if resizes.current and len(missing) == len(free) == 1:  # one rank alone may have no wrapper
            models[missing[0]] = self._modules[free[0][0]]
            return {name: models[name] for name in old}
        return models

    # --- after it is loaded ---

    def check_loaded(self) -> str:
        """Return a refusal for the new values inside the loop, which only loading has shown."""
        if (found := self.edit) is None or self._saved is None or not self._occasion.may_refuse:
            return ""
        if found.is_confirmed or not (changes := self._described(self._late_changes())):
            return ""
        return wording.unconfirmed(self._causes, self._occasion.subject, changes)

    def places(self) -> Places:
        """Return how the files of this start differ from the earlier one's."""
        moved = {**translation.moved}
        if (found := self.edit) is None or not self._is_checked or found.keeps_old_values:
            return Places(moved)
        assert self._saved is not None
        assert self._sources is not None
        values = [*found.replaced.values(), *((found.before[key], found.now[key]) for key in found.changed)]  # fmt: skip
        old, new = self._saved.arguments, self.start.arguments
        if found.is_confirmed and len(old) == len(new):
            values += [(a.rpartition("=")[2], b.rpartition("=")[2]) for a, b in zip(old, new, strict=True)]  # fmt: skip
        with log.unseen():
            paths = places.replaced_by(values, self._sources.directory, self._sources.outputs)
        paths = self._everywhere(paths)
        left, named = (frozenset(pair[side] for pair in paths) for side in (0, 1))
        is_changed = bool(self._causes or found.changed or old != new) or found.changes_ranks
        return Places(moved, left - named, named, is_changed, found.is_branch)

    def apply(self, step: int) -> None:
        """Give the optimizers their new hyperparameters and schedules, and say what has changed."""
        if (found := self.edit) is None:
            return
        subject, resize = self._occasion.subject, resizes.current
        ranks = Fraction(resize.old_ranks, resize.new_ranks) if resize else None
        rates = (
            []
            if found.keeps_old_values
            else hyperparameters.apply(found, self._optimizers, self._schedules, ranks)
        )
        if found.is_extra_rank:
            generators = Randomness({})
            common = resizes.taken_generators(generators.state_dict())
            seed_all("extra rank", self._peers.rank, step)
            generators.load_state_dict(common)
        found.overridden.add(SEED)
        changed = found.changed | self._late_changes()
        lost = {key for key in changed if found.keeps_old_values or is_within(key, found.overridden)}  # fmt: skip
        taken, overridden = (self._described(keys) for keys in (changed - lost, lost))
        if self._causes:
            self._say(f"{wording.listed(self._causes)} changed since {subject}")
        if resize is not None:
            self._say(f"{subject} is of {counted(resize.old_ranks, 'rank')}, so the result will differ from that of an unbroken run")  # fmt: skip
        if taken:
            self._say(f"the script's new values hold: {wording.listed(taken)}")
        if overridden:
            self._say(wording.overridden(overridden, is_within_run=found.keeps_old_values))
        if kept := self._described(self._kept_rates, is_kept=True) if resize else ():
            self._say(f"the global batch is kept, so these keep the state's values: {wording.listed(kept)}")  # fmt: skip
        if self._drawn:
            self._say(wording.drawn(self._drawn))
        for sentence in rates:
            self._say(sentence)

    def close(self) -> None:
        """Forget the differences, once the snapshot is loaded or dropped."""
        self.edit = edit.current = self._saved = None
        self._occasion, self._schedules, self._kept_rates = Occasion(), {}, set()
        translation.moved.clear()

    def inherit(self) -> None:
        """Describe later snapshots by the start of the loaded one, if this start's own values have not taken effect."""
        if self._saved is not None and not self._occasion.may_refuse:
            start = self._saved.start
            if resizes.current is not None:  # its values have, but it has read no inputs
                own = self.start
                start = start._replace(settings=own.settings, stamps=own.stamps, unsteady=own.unsteady, resumed=own.resumed)  # fmt: skip
            self._start = start._replace(edited=tuple(sorted({*start.edited, *self._causes})))
            self._contents, self._is_checked = None, True

    def _begin_edit(self, texts: Mapping[str, tuple[bytes, bytes]]) -> Edit:
        saved, sources, occasion = self._saved, self._sources, self._occasion
        self.edit = edit.current = Edit(
            {name: both for name, both in texts.items() if any(both)},
            scripts=(saved.script, sources.script) if saved and sources else ("", ""),
            is_confirmed=occasion.is_confirmed,
            is_branch=occasion.is_branch,
        )
        return self.edit

    def _keep_old_values(self) -> None:
        """Let a restart within a run take only the code of an edit, since nobody can be asked about its values."""
        assert self.edit is not None
        assert self._saved is not None
        assert self._sources is not None
        old, found = self._saved.start, self.edit
        compared = starts.compare(old, self.start, None, self._sources.loaded)
        found.before, found.now, found.keeps_old_values = old.settings, self.start.settings, True
        found.changed, self._is_checked = compared.unknown | compared.changed, True

    def _compare(self, trial: Start | None, *, may_try: bool) -> Verdict:
        assert self._saved is not None
        assert self._sources is not None
        old, new, occasion = self._saved.start, self.start, self._occasion
        resize = resizes.current
        if occasion.may_refuse:
            translation.moved.update(starts.moved_folders(old, new))
        changes = inputs.Changes([], [], [], {})
        if occasion.is_of_another_run:  # within a run, the hosts may change, but not the command
            changes = inputs.changes(old, new, self._sources)
        data = self._everywhere(changes.certain)
        variables = self._everywhere([f"${name}" for name in changes.variables])
        self._causes |= data | self._everywhere([*changes.tables, *changes.libraries, *old.edited])
        differs = bool(self._causes or self.edit or occasion.is_confirmed)
        if occasion.is_confirmed and (self._causes or old.arguments != new.arguments):
            old = old._replace(unsteady=frozenset())  # the user may have seeded them
        compared = starts.compare(old, new, trial, self._sources.loaded, changes.variables.values())
        if self.edit is not None and self.edit.is_extra_rank:  # it has loaded the part of another
            compared = starts.Comparison.empty()
        if resize is not None:
            compared = by_ranks.sorted_by_ranks(compared, old, new, (resize.old_ranks, resize.new_ranks))  # fmt: skip
        changed = compared.changed | compared.unknown
        if not (differs or variables):
            changed = starts.suspect_data(old, new, changed)
        if may_try and self._everywhere(changed & compared.unknown):
            is_counted = any(starts.may_be_counted(old.settings[key], new.settings[key]) for key in changed & compared.unknown)  # fmt: skip
            return Verdict("", True, self._peers.agree(is_counted, any))
        self._is_checked = True
        self._start = new._replace(
            unsteady=old.unsteady.union(compared.unsteady) - changed,
            resumed=old.resumed.union(compared.resumed) - changed,
        )
        if has_changed := bool(self._everywhere(changed)):
            self._causes |= variables
        if not (differs or has_changed or occasion.is_branch):
            return Verdict()
        found = self.edit or self._begin_edit({})
        found.before, found.now, found.changed = old.settings, new.settings, changed
        found.unsteady = self._everywhere(compared.unsteady | compared.stamped | compared.resumed)
        if self._everywhere(changes.certain + changes.tables):
            drawn = (key for key in compared.unsteady if (*key, EXTENT) in new.settings)
            self._drawn = self._everywhere([f"'{spelled(key)}'" for key in drawn])
        # A range of hosts is the consent to all that follows from their number, but not to other changes of a later run.
        found.is_confirmed |= resize is not None and not (occasion.is_of_another_run and self._causes)  # fmt: skip
        if found.is_confirmed:
            self._schedules = {key_of(at): Schedule(made) for at, made in schedules.noted.items()}
            if resize is not None and resize.kept_by:
                self._keep_rates(found, is_edited=bool(self._causes) or old.arguments != new.arguments)  # fmt: skip
        elif has_changed or data:
            if self._drawn:
                self._say(wording.drawn(self._drawn))
            return Verdict(wording.unconfirmed(self._causes, occasion.subject, self._described(changed)))  # fmt: skip
        return Verdict()

    def _keep_rates(self, found: Edit, *, is_edited: bool) -> None:
        """Let the state supply the rates and the lengths of schedules that the script derives from its number of ranks."""
        assert resizes.current is not None
        ranks = resizes.current.old_ranks, resizes.current.new_ranks
        derived = by_ranks.following(found.changed, found.before, found.now, ranks) if is_edited else found.changed  # fmt: skip
        kept = by_ranks.rates_among(derived, found.before, found.now, self._schedules)
        if by_ranks.of_optimizers(found.changed - derived, self._schedules):
            kept = set()  # the user has chosen another rate or schedule for these ranks
        self._kept_rates, found.changed = kept, found.changed - kept
        found.unsteady |= (kept := self._everywhere(kept))
        if kept or not is_edited:  # or an edit may have changed their functions
            self._schedules = {}

    def _late_changes(self) -> set[Path]:
        """Return the variables inside the loop that have kept the script's values."""
        assert self.edit is not None
        found = self.edit
        late = {key for key, (_, new) in found.replaced.items() if found.is_late(key, new)}
        return {key for key in late - found.changed if not (found.is_branch and type(found.replaced[key][1]) is str)}  # fmt: skip

    def _described(self, keys: Collection[Path], *, is_kept: bool = False) -> set[str]:
        """Describe some values of all ranks. An extra rank's differ from those that it has loaded in any case."""
        assert self.edit is not None
        found = self.edit
        keys = () if found.is_extra_rank else [key for key in keys if key[-1] != EXTENT or key[:-1] not in keys]  # fmt: skip
        return self._everywhere(
            [
                f"'{spelled(key)}'"
                if is_kept
                else wording.change_in(key, found.before[key], found.now[key])
                if key in found.changed
                else wording.change_in(key, *found.replaced[key])
                for key in keys
            ]
        )

    def _everywhere(self, own: Collection[Any]) -> set[Any]:
        """Return the union of a collection of each rank."""
        return self._peers.agree({*own}, union)

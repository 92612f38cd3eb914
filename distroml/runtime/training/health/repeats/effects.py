"""Detects the **side effects** of computing a step: changes that rolling the step back would not undo.

Variables are compared with a baseline from before the pass. A stale baseline can only show too many changes, so it is
rarely renewed while nothing changes. Weights and files are compared only in *watched* steps: the first ones, occasional
later ones, and audited ones.
"""

from __future__ import annotations

import time
import zlib
from collections.abc import Callable, Container, Iterator
from contextlib import contextmanager

import torch
from torch import Tensor, nn
from torch.utils.hooks import RemovableHandle

from distroml.runtime.training.communication.rendezvous import CollectiveBroken
from distroml.runtime.training.health.rank_view import RankView
from distroml.runtime.training.health.repeats.files import ReadFiles
from distroml.runtime.training.health.repeats.kept import ValueBackup
from distroml.runtime.training.health.repeats.marks import Marks, marks_of, sample_of
from distroml.runtime.training.health.repeats.variables import (
    dataset_variables,
    unrestored_variables,
)
from distroml.runtime.training.state.changes import contents
from distroml.runtime.training.state.modules.hooks import remove_hooks
from distroml.runtime.training.state.values.variables import native
from distroml.runtime.training.state.values.variables.search import Found, Path, spelled

FIRST_STEPS = 2
"""The number of initial steps that a process always watches. The first may set up what later ones use."""
WATCH_EVERY_N_STEPS = 128
FREE_S, TIME_SHARE = 0.25, 0.005
"""The time budget for observing outside audits: a fixed allowance, plus a share of the elapsed time."""
SAMPLED_WEIGHTS = 8
"""The number of elements sampled from each parameter."""
MOVES_WEIGHTS = "steps change weights before dist.backward"


class SideEffects:
    """Tracks the side effects of the user's steps in one process.

    Each reason that it returns is a clause for a message, such as "steps change self.cache".
    """

    def __init__(self) -> None:
        self.seen = ""
        """The first change in any pass after the first step, even if it could be undone."""
        self.failure = ""
        """The error that a trial has raised, after which shards are no longer swapped."""
        self.carries_over = False
        """Whether a pass has changed weights or attributes that a rank's next shard would begin with."""
        self._lasting = ""
        """A side effect that could recur undetected, and so rules out all later repeats."""
        self._baseline: Marks | None = None
        self._dataset: Marks | None = None
        self._attributes: set[Path] = set()
        """The variables within the adapter and the model that the last compared pass has changed."""
        self._steps, self._is_audited = 0, False
        self._first_hook = 0
        """The id that the first hook of the present pass gets."""
        self._period: tuple[int, int] | None = None
        """The generation and the newest evaluation at the baseline. ``set_up`` and ``evaluate`` may change anything."""
        self.keeps_changing = False
        """Whether each step needs a new baseline, as when it appends to a list after its update."""
        self._began_s, self._spent_s = time.monotonic(), 0.0
        self._files: ReadFiles | None = None
        self._weights: Tensor | None = None
        self._moved_weights: Tensor | int = 0
        """The number of sampled weights that the last watched pass changed, left on the device until needed."""
        self._compared: str | None = None
        """A description of the current pass's changes up to this ``dist.backward``, or None until compared."""

    def begin_step(self, context: RankView, *, is_audited: bool) -> None:
        """Prepare for a step: renew the variables' baseline, and start monitoring weights and files, if either is due."""
        self.close()
        self._first_hook = RemovableHandle.next_id
        self._steps = steps = self._steps + 1
        self._is_audited = is_audited
        is_affordable = self._spent_s < FREE_S + TIME_SHARE * (time.monotonic() - self._began_s)
        if self._lasting or not (is_affordable or is_audited or steps <= FIRST_STEPS):
            return
        is_watched = is_audited or steps.bit_count() == 1 or steps % WATCH_EVERY_N_STEPS == 0
        if is_watched or self.keeps_changing or self._period != _period_of(context):
            self.renew(context)
        if steps == FIRST_STEPS:
            self.of_reading(context)
        if is_watched:
            with self._observing():
                self._weights, self._files = _sampled_weights(context), ReadFiles()

    def end_pass(self, context: RankView) -> None:
        """Check a watched pass for changed files, weights and variables at the end of ``dist.backward``."""
        files, weights, self._compared = self._files, self._weights, None
        if files is None:
            return
        self.close()
        self.carries_over |= context.attempt.has_changed_weights
        with self._observing():
            if self._steps > 1 and (changed := files.changed()):
                self._lasting = f"steps read and change the file {changed[0]}"
            # Changes that torch has counted are known to the step, which keeps a copy for them.
            now = None if context.attempt.has_changed_weights else _sampled_weights(context)
            if weights is not None and now is not None and now.shape == weights.shape:
                self._moved_weights = (now != weights).sum()
        if self._steps > 1 or self._is_audited:
            self._compare(context)

    def close(self) -> None:
        """Stop watching the present step."""
        if self._files is not None:
            self._files.close()
        self._files = self._weights = None

    def of_pass(self, context: RankView) -> str:
        """Return why rolling back the current pass may leave side effects, or an empty string."""
        if self._compared is None and not self.of_any_pass():
            self._compare(context)
        return self.of_any_pass() or self._compared or ""

    def of_any_pass(self) -> str:
        """Return why rolling back any pass of this process may leave side effects, or an empty string."""
        if self._baseline is not None and self._baseline.unreadable:
            return f"the job's code holds {self._baseline.unreadable}"
        if self._moved_weights > 1:  # a single one may be a flipped bit
            return MOVES_WEIGHTS
        return self._lasting

    def of_reading(self, context: RankView) -> str:
        """Describe the changes that reading has made to the dataset since the first call, or return an empty string.

        A new process would not have these changes.
        """
        reason = ""
        with self._observing():
            marks = marks_of(dataset_variables(context.source), context.group.wait_for)
            self._dataset = self._dataset or marks
            if changed := marks.changed_since(self._dataset):
                reason = _changes(_innermost(changed, changed)[0])
            elif marks.unreadable:
                reason = f"the job's code holds {marks.unreadable}"
        return reason or self._lasting

    def data_digest(self) -> int:
        """Return a checksum of the user's arrays, tables, long containers and changing attributes, to compare ranks."""
        marks = self._baseline or Marks()
        paths = {*marks.data, *self._attributes}
        return sum(zlib.crc32(repr((path, marks.by_path.get(path))).encode()) for path in paths)

    def renew(self, context: RankView) -> Found:
        """Make the present values the baseline, and return the variables."""
        found = Found()
        self._first_hook = RemovableHandle.next_id
        with self._observing():
            found, marks, changed = self._search(context)
            period = _period_of(context)
            if changed and period == self._period and self._steps > FIRST_STEPS:
                self.keeps_changing = True
            self._baseline, self._period = marks, period
        return found

    def remove_new_hooks(self, context: RankView) -> None:
        """Remove the hooks that a rolled-back pass registered and may not have removed itself."""
        remove_hooks(context.run.state.model, self._first_hook)

    @contextmanager
    def undone(self, context: RankView) -> Iterator[None]:
        """Run the enclosed trial, then restore any variables that it changed as far as possible, and set ``seen``."""
        before, kept = self.renew(context), ValueBackup(context.dist.device)
        with self._observing():
            kept.add_found(before)
        try:
            yield
        finally:
            with self._observing():
                self.remove_new_hooks(context)
                if changed := self._search(context)[2]:
                    self.seen = self.seen or _changes(changed[-1])
                    kept.put_back_variables(changed)

    def keep_attributes(self, context: RankView) -> Callable[[], None]:
        """Return a function that restores the data attributes of the adapter and model, for a requested audit."""
        kept = ValueBackup(context.dist.device)
        with self._observing():
            kept.add_found(self.renew(context), also=self._attributes)

        def put_back() -> None:
            with self._observing():
                found, _, changed = self._search(context)
                changed = [*filter(_is_attribute, changed)]
                innermost = set(_innermost(changed, changed))
                values = (variable.value for variable in found if variable.path in innermost)
                # A flag or a new object may record something irreversible, such as a registered hook, and the changed
                # data may belong to it.
                if all(contents.is_data(value) and type(value) is not bool for value in values):
                    kept.put_back_variables(changed)

        return put_back

    def _compare(self, context: RankView) -> None:
        backup = context.backups.current
        restored = backup.attributes if backup else ()
        with self._observing():
            found, marks, changed = self._search(context)
            self._attributes = set(filter(_is_attribute, _innermost(changed, changed)))
            self.carries_over |= bool(self._attributes)
            left = [path for path in changed if not _is_within(path, restored, found)]
            # A container's fingerprint changes with its keys. Its members show whether that matters.
            left = _innermost(left, changed)
            self._compared = _changes(left[0]) if left else ""
            if changed and self._steps > 1:
                self.seen = self.seen or _changes(_innermost(changed, changed)[0])
                if sampled := [path for path in left if path in marks.sampled]:
                    self._lasting = _changes(sampled[0])

    def _search(self, context: RankView) -> tuple[Found, Marks, list[Path]]:
        found = unrestored_variables(
            context.strategy.adapter,
            context.run.state,
            context.step_context.statistics.restorable,
            self._first_hook,
        )
        marks = marks_of(found, context.group.wait_for)
        return found, marks, marks.changed_since(self._baseline or Marks())

    @contextmanager
    def _observing(self) -> Iterator[None]:
        """Charge the enclosed code to the time budget, and treat any error in it as an unknown side effect."""
        began_s = time.thread_time()
        try:
            yield
        except CollectiveBroken:
            raise
        except Exception as error:  # the user's objects and libraries may raise anything
            self._lasting = f"the job's variables cannot be compared ({error!r})"
        finally:
            self._spent_s += time.thread_time() - began_s


def _period_of(context: RankView) -> tuple[int, int]:
    return context.group.generation, context.run.evaluated


def _is_attribute(path: Path) -> bool:
    return path[0] in ("self", "model")


def _changes(path: Path) -> str:
    """Return the reason "steps change <variable>", omitting any item index from the path."""
    end = next((at for at, key in enumerate(path) if isinstance(key, int) and at > 1), len(path))
    return f"steps change {spelled(path[:end])}"


def _innermost(paths: list[Path], changed: list[Path]) -> list[Path]:
    owners = {path[:-1] for path in changed}
    return [path for path in paths if path not in owners]


def _is_within(path: Path, attributes: Container[tuple[int, object]], found: Found) -> bool:
    owners = found.owners
    return any((id(owners.get(path[:at])), path[at]) in attributes for at in range(1, len(path)))


def _sampled_weights(context: RankView) -> Tensor | None:
    """Return a few elements of each parameter, to notice writes through ``data``, as to a momentum encoder."""
    if not context.strategy.keeps_whole_model:
        return None
    samples = [
        sample_of(parameter, SAMPLED_WEIGHTS)
        for parameter in context.run.state.model.parameters()
        if type(parameter) is nn.Parameter
        and native.is_dense(parameter)
        and parameter.is_floating_point()
        if parameter.device == context.dist.device
    ]
    return torch.cat([sample.float() for sample in samples]).nan_to_num() if samples else None

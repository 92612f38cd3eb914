"""The options of a script's optimizers as settings, and how a continued run gets the confirmed ones."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from fractions import Fraction
from typing import Any, NamedTuple

from torch.optim import Optimizer

from distroml.runtime.script.inside.restore.rollback.kept.starts import wording
from distroml.runtime.script.inside.state.edits import by_ranks, settings
from distroml.runtime.script.inside.state.edits.edit import Edit
from distroml.runtime.script.inside.state.edits.schedules import Schedule
from distroml.runtime.script.inside.state.edits.settings import Path, key_of, plain


class _Option(NamedTuple):
    """One hyperparameter of one parameter group."""

    path: Path
    group: dict[str, Any]
    name: str

    @property
    def is_scheduled(self) -> bool:
        return self.name.endswith("lr") and "initial_lr" in self.group


def note(optimizers: Sequence[Optimizer]) -> None:
    """Add the options to the script's settings, unless they are there already."""
    for path, group, name in _options_of(optimizers):
        if path not in settings.noted:
            settings.note(path, group[name])


def apply(
    edit: Edit,
    optimizers: Sequence[Optimizer],
    schedules: Mapping[Path, Schedule],
    ranks: Fraction | None = None,
) -> list[str]:
    """Set the changed options and schedules once the state is loaded, and return a sentence on each scheduler's rates.

    What stays as the state has it is added to ``edit.overridden``.

    Args:
        ranks: the old number of ranks over the new one, if it has changed. A schedule whose length follows it goes on at
            the same share of that length.
    """
    options, sentences = [*_options_of(optimizers)], []
    changed = [option for option in options if key_of(option.path) in edit.changed]
    counts = Counter(id(schedule.optimizer) for schedule in schedules.values())
    for key, schedule in schedules.items():
        groups = {*map(id, schedule.optimizer.param_groups)}
        own = [option for option in options if id(option.group) in groups]
        edit.overridden.add(key)
        if not own or counts[id(schedule.optimizer)] > 1:  # the order of their steps is unknown
            continue
        rates = [option for option in changed if id(option.group) in groups and option.is_scheduled]
        is_new = bool(rates) or any(path[: len(key)] == key for path in edit.changed)
        old_rate = float(own[0].group["lr"])
        stretch = _stretch(edit, key, schedule, ranks) if ranks else 1
        may_be_new = schedule.has_functions and not schedule.has_own_peaks
        if (is_new or may_be_new) and schedule.renew(stretch):
            edit.overridden.discard(key)
            changed = [option for option in changed if not any(option is rate for rate in rates)]
            is_new |= float(own[0].group["lr"]) != old_rate
        else:
            is_new = False
        name = str(key_of(own[0].path)[0])
        sentences.append(wording.rates(name, schedule.preview(), old_rate if is_new else None))
    for option in changed:
        path, group, name = option
        if option.is_scheduled or edit.differs(path, plain(group[name])):
            edit.overridden.add(key_of(path))
        else:
            group[name] = settings.noted[path]
    return sentences


def _stretch(edit: Edit, key: Path, schedule: Schedule, ranks: Fraction) -> Fraction | int:
    stretches = ranks, 1 / ranks
    changes = [(edit.before[at], edit.now[at]) for at in edit.changed if at[: len(key)] == key]
    if shown := by_ranks.stretch_in(changes, stretches):
        return shown
    return schedule.stretch_among(stretches) if schedule.has_functions else 1


def _options_of(optimizers: Sequence[Optimizer]) -> Iterator[_Option]:
    for number, optimizer in enumerate(optimizers, 1):
        name = "optimizer" if number == 1 else f"optimizer {number}"
        groups = getattr(optimizer, "param_groups", ())
        for index, group in enumerate(groups):
            owner = ("__main__", name, index) if len(groups) > 1 else ("__main__", name)
            yield from (_Option((*owner, key), group, key) for key in [*group] if key != "params")

"""Describes one buffer or attribute that steps change, and infers its merge rule from the code."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from distroml.errors import DistroMLError
from distroml.runtime.training.state import arithmetic_flags
from distroml.runtime.training.state.changes import rules, source
from distroml.runtime.training.state.changes.reading import Findings, sources, updated
from distroml.runtime.training.state.changes.rules import Rule
from distroml.runtime.training.state.changes.terms import BatchDependence, BatchReduction, Key, Use
from distroml.runtime.training.torch_compat import buffer_table, non_persistent_buffers

MAX_CACHE_BYTES = 64 * 1024
"""The size above which a non-persistent buffer without a rule is treated as a cache."""
UNBOUND = object()
"""The ``binding`` of an attribute that does not exist."""
READ_TOO_EARLY = (
    "is used between its update and dist.backward, when it has only one worker's samples"
)
ADDED_TOO_LATE = "gets a sum over one worker's samples after dist.backward, too late to be merged"


class Form(NamedTuple):
    """The type and shape of a tensor."""

    dtype: torch.dtype
    shape: torch.Size


def form_of(tensor: Tensor) -> Form:
    """Return a tensor's dtype and shape."""
    return Form(tensor.dtype, tensor.shape)


@dataclass(frozen=True, eq=False)
class Place:
    """A buffer or attribute of a layer, the adapter or a helper object, with the rule for merging it."""

    owner: Any
    name: str
    path: str
    rule: Rule = Rule.ONCE
    is_used: bool = True
    """Whether training depends on the value."""
    is_shared: bool = False
    """Whether the value is a tensor or number that the shards merge in every step."""
    is_checked: bool = False
    """Whether shards compare a hash of it, as jobs before arithmetic 4 do."""
    is_declared: bool = False
    """Whether the adapter's ``state_rules`` name it."""
    may_be_reduced: bool = False
    """Whether the step may have combined its change across the workers itself."""
    is_per_worker: bool = False
    """Whether it has no rule, so that each of several workers keeps its own, as under DDP."""
    in_forward: bool = False
    """Whether a layer changes it when it is called."""
    changes_early: bool = False
    """Whether a step changes it before ``dist.backward``."""
    changes_late: bool = False
    """Whether a step changes it after ``dist.backward``."""
    differs_late: bool = False
    """Whether the change after ``dist.backward`` depends on the worker's samples."""
    steers: bool = False
    """Whether other state is derived from the value after ``dist.backward``."""
    changes_in_evaluation: bool = False
    """Whether the code of ``evaluate`` changes it, and not only the layers that it calls."""
    has_history: bool = False
    """Whether the value depends on earlier batches, so that a new worker cannot recompute it."""
    is_cache: bool = False
    """Whether any worker can recompute the value, and a step does so only under a condition."""
    is_reset_late: bool = False
    """Whether it is local and reset after ``dist.backward``, which only the last part of a batch reaches."""
    holds_number: bool = False
    """Whether the initial value was a Python number."""
    problem: str = ""
    """Why no rule is certain to give the result of an unsplit batch, as the predicate of a sentence."""
    guards: tuple[tuple[Any, str] | None, ...] = ()
    """The attributes that are assigned under a condition on this one. None stands for a hook registration."""

    @property
    def key(self) -> Key:
        return id(self.owner), self.name

    @property
    def why_no_rule(self) -> str:
        if self.differs_late and not self.problem:
            return "is updated from a worker's own samples after dist.backward, too late to be merged in that step"
        return self.problem or "changes in a way from which no merge rule can be read"

    @property
    def carries_over(self) -> bool:
        """Whether the value is per-worker state, as opposed to shared state, a cache or a logged metric."""
        return self.is_per_worker or (self.is_declared and self.rule is Rule.LOCAL)

    @property
    def table(self) -> dict[str, Any]:
        return source.table_of(self.owner, self.name)

    @property
    def value(self) -> Any:
        """The attribute's current value, falling back to a numeric class attribute and then to None."""
        first = getattr(type(self.owner), self.name, None)
        table = self.table  # that of TorchScript has no ``get``
        return table[self.name] if self.name in table else first if is_number(first) else None

    @property
    def binding(self) -> Any:
        """The object that the owner holds under this name, or ``UNBOUND`` if it holds none."""
        table = self.table
        return table[self.name] if self.name in table else UNBOUND  # TorchScript's has no get

    def bind(self, value: Any) -> None:
        """Make the owner hold ``value`` under this name, or nothing if it is ``UNBOUND``."""
        if value is not UNBOUND:
            self.table[self.name] = value
        elif self.name in self.table:
            del self.table[self.name]

    @property
    def is_buffer(self) -> bool:
        return isinstance(self.owner, nn.Module) and self.name in buffer_table(self.owner)

    @property
    def is_saved_buffer(self) -> bool:
        return self.is_buffer and self.name not in non_persistent_buffers(self.owner)


class Change(NamedTuple):
    """One function's write to a buffer or attribute."""

    found: Findings
    key: Key
    is_constant: bool
    """Whether the new value depends only on values that training never changes."""


def is_number(value: object) -> bool:
    return type(value) in (int, float, bool)


def with_inferred_rule(
    place: Place, changes: Sequence[Change], *, exchanges: bool, steers: bool
) -> Place:
    """Return a copy of ``place``, a buffer or attribute, with the merge rule inferred from ``changes``.

    Args:
        exchanges: whether the adapter runs its own collectives, and so may sum logged metrics itself.
        steers: whether other state is derived from the value after ``dist.backward``.
    """
    early = [change for change in changes if change.key in change.found.early]
    late = [found.late[key] for found, key, _ in changes if key in found.late]
    found_rules = {_rule_of(place, change) for change in early}
    rule = rules.joined(found_rules or {Rule.ONCE})
    if found_rules == {Rule.ONCE, Rule.SUM} and all(map(_resets_or_adds, early)):
        rule = Rule.TOTAL
    keeps_old = any(key in found.early[key].uses for found, key, _ in early)
    place = replace(
        place,
        rule=rule,
        in_forward=any(change.found.layer is not None for change in early),
        changes_early=bool(early),
        changes_late=bool(late),
        differs_late=any(term.needs for term in late),
        steers=steers,
        holds_number=is_number(place.value),
    )
    if not steers and _lives_in_one_step(place, changes):
        place = replace(place, rule=Rule.LOCAL, is_reset_late=bool(late) and place.is_used)
        return _as_buffer(place) if place.is_buffer else place
    place = replace(place, has_history=any(map(_keeps_samples, early)))
    if rule is Rule.LOCAL and not place.has_history:
        place = replace(place, is_cache=all(map(_is_conditional, early)))
    if keeps_old and any(updated(key) in found.used for found, key, _ in early):
        # Running means may be used at once, as BatchNorm's samples are.
        is_excused = rule.goes_on or rule is Rule.ONCE or (rule is Rule.MEAN and place.is_buffer)
        place = place if is_excused else replace(place, problem=READ_TOO_EARLY)
    if any(term.needs and term.over is BatchReduction.SUM for term in late):
        place = replace(place, problem=ADDED_TOO_LATE)
    if place.is_buffer:
        return _as_buffer(place)
    is_tensor = isinstance(place.value, Tensor)
    if rule is Rule.LOCAL:
        return place
    if rule is Rule.ONCE and not any(term.needs for term in late):
        fits = (place.holds_number and bool(early)) or (is_tensor and keeps_old)
        return replace(place, is_shared=fits and (place.in_forward or not place.guards))
    fits = place.holds_number or (is_tensor and (keeps_old or not rule.goes_on))
    is_wanted = place.is_used or ((place.in_forward or not exchanges) and not rule.goes_on)
    if fits and is_wanted and not any(term.needs for term in late):
        return replace(place, is_shared=True)
    problem = "" if place.problem == READ_TOO_EARLY else place.problem
    rule = Rule.UNKNOWN if place.is_used else Rule.LOCAL
    return replace(place, rule=rule, is_checked=place.is_used, problem=problem)


def with_declared_rule(place: Place, rule: Rule) -> Place:
    """Return a copy of ``place`` with the rule declared in the adapter's ``state_rules``.

    Raises:
        DistroMLError: the rule cannot apply to this value.
    """
    fits = is_number(place.value) or isinstance(place.value, Tensor)
    if rule is Rule.LOCAL and place.is_saved_buffer:
        raise DistroMLError(
            f"state_rules makes the buffer '{place.path}' local, but checkpoints have one value of it. Register it with "
            "persistent=False."
        )
    if not fits and rule not in (Rule.ONCE, Rule.LOCAL):
        raise DistroMLError(
            f"state_rules gives '{place.path}' the rule '{rule}', which needs a tensor or a number from the beginning; it is "
            f"a {type(place.value).__name__}."
        )
    return Place(
        place.owner,
        place.name,
        place.path,
        rule,
        is_shared=fits and rule is not Rule.LOCAL,
        is_declared=True,
        differs_late=place.differs_late,
        in_forward=place.in_forward,
        changes_early=place.changes_early,
        changes_late=place.changes_late,
        changes_in_evaluation=place.changes_in_evaluation,
        holds_number=is_number(place.value),
    )


def _as_buffer(place: Place) -> Place:
    """Adjust an inferred rule for a buffer. Buffers are saved, so even unused ones must agree on all ranks."""
    is_of_torch = type(place.owner).__module__.startswith("torch.ao.")
    if place.rule is Rule.LOCAL or (is_of_torch and place.rule not in (Rule.MAX, Rule.MIN)):
        return replace(place, rule=Rule.RUNNING, is_used=True, problem="")
    rule = place.rule if place.changes_early else Rule.UNKNOWN
    is_shared = place.changes_early and place.value is not None
    problem = "" if is_of_torch else place.problem
    return replace(place, rule=rule, is_used=True, is_shared=is_shared, problem=problem)


def _rule_of(place: Place, change: Change) -> Rule:
    """Return the rule that one write implies, which is ``LOCAL`` for caches and per-step scratch values."""
    (found, key, is_constant), value = change, place.value
    new, is_tensor = found.early[key], isinstance(value, Tensor)
    is_whole = is_tensor and not (value.is_floating_point() or value.is_complex())
    rule = rules.rule_of(key, new, is_whole=is_whole)
    if rule is Rule.ONCE:
        is_lazy = is_constant and key in found.guarded.get(key, ()) and value is None
        is_lazy &= key not in new.uses
        is_derived = key not in {*new.uses, *found.used, *found.conditional}
        is_remade = is_lazy or (is_derived and not is_number(value) and not place.is_buffer)
        return Rule.LOCAL if is_remade and found.layer is not None else rule
    if place.is_buffer and not rule.goes_on:
        is_rebuilt = new.needs is BatchDependence.SHAPE and key not in sources(new.uses)
        is_cache = is_rebuilt and rule is Rule.MEAN and _is_conditional(change)
        return Rule.LOCAL if is_cache and arithmetic_flags.keeps_caches_whole() else rule
    is_remade = key in found.conditional and place.is_buffer and not place.is_saved_buffer
    is_scratch = key not in new.uses and (key not in found.used or is_remade)
    is_cache = rules.is_cache(
        key, new, is_conditional=key in found.conditional, is_tensor=is_tensor
    )
    return Rule.LOCAL if is_scratch or is_cache else rule


def _lives_in_one_step(place: Place, changes: Sequence[Change]) -> bool:
    """Return whether every step resets a value that no rule can merge, such as a hidden state or hook outputs."""
    others = [change for change in changes if not _resets(change)]
    if not 0 < len(others) < len(changes) or any(key in found.late for found, key, _ in others):
        return False
    kinds = [(_rule_of(place, change), change.found.early[change.key].over) for change in others]
    return any(
        kind[0] is Rule.UNKNOWN or kind == (Rule.MEAN, BatchReduction.EACH) for kind in kinds
    )


def _keeps_samples(change: Change) -> bool:
    found, key, _ = change
    is_read_first = key in found.used or key in found.guarded.get(key, ())
    return is_read_first and found.early[key].needs is BatchDependence.VALUES


def _is_conditional(change: Change) -> bool:
    return change.key in change.found.conditional | change.found.after_return


def _resets(change: Change) -> bool:
    found, key, _ = change
    new = (found.early | found.late)[key]
    is_drawn = new.over is BatchReduction.OTHER and key not in {*found.late, *found.used}
    is_new = (new.needs is not BatchDependence.VALUES or is_drawn) and key not in sources(new.uses)
    return is_new and not _is_conditional(change)


def _resets_or_adds(change: Change) -> bool:
    found, key, _ = change
    new = found.early[key]
    if new.needs is BatchDependence.NOTHING:
        return not new.uses and key not in found.conditional
    return new.uses.get(key) is Use.ADDED

"""Withdraws merge rules that source analysis proposed but cannot be certain of.

A buffer without a rule is averaged over the workers. An attribute without a rule stays with its worker, as under DDP.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Container, Mapping, Sequence
from dataclasses import replace

from torch import Tensor

from distroml.runtime.training.state.changes.doubts import is_doubtful
from distroml.runtime.training.state.changes.place import MAX_CACHE_BYTES, READ_TOO_EARLY, Place
from distroml.runtime.training.state.changes.reading import Findings, attributes, updated
from distroml.runtime.training.state.changes.rules import Rule
from distroml.runtime.training.state.changes.terms import (
    ANY_OWNER,
    BatchReduction,
    Key,
    Reach,
    Term,
    Use,
)
from distroml.spec import JobSpec

_MERGING_AFTER_ROUNDS = ("local_sgd", "diloco")
"""Under these strategies a step is meant to see only its own worker's share of a sum."""


def withdraw_uncertain_rules(
    proposed: Mapping[Key, Place], findings: Sequence[Findings], spec: JobSpec
) -> dict[Key, Place]:
    """Return the ``proposed`` buffers and attributes with uncertain merge rules removed. Declared rules are retained."""
    evidence, places = _Evidence(findings, spec), dict(proposed)
    for key, place in proposed.items():
        if place.rule is Rule.LOCAL and evidence.is_share_of_count(key):
            places[key] = replace(place, is_used=True)
    undecided = {
        key
        for key, place in places.items()
        if not place.is_declared and place.rule is not Rule.LOCAL
    }
    for key in undecided:
        places[key] = replace(places[key], may_be_reduced=evidence.may_be_reduced(key, places[key]))
    doubts = {key: why for key in undecided if (why := evidence.doubt(key, places[key]))}
    while True:
        for key, why in doubts.items():
            places[key] = _without_rule(places[key], why, evidence.is_exchanged(key), spec)
        undecided -= doubts.keys()
        doubts = evidence.dependents(undecided, places)
        if not doubts:
            return places


def _without_rule(place: Place, why: str, is_exchanged: bool, spec: JobSpec) -> Place:
    place = replace(
        place, rule=Rule.UNKNOWN, problem=why, is_checked=False, may_be_reduced=is_exchanged
    )
    is_large = isinstance(place.value, Tensor) and place.value.nbytes > MAX_CACHE_BYTES
    is_averaged = place.is_saved_buffer or (place.is_buffer and not is_large)
    if is_averaged or (is_exchanged and place.is_shared) or spec.resources.workers == 1:
        return place
    return replace(place, is_shared=False, is_per_worker=True)


def _is_among(key: Key, keys: Container[Key]) -> bool:
    return key in keys or (ANY_OWNER, key[1]) in keys


class _Evidence:
    """The combined findings of all analyzed functions about each buffer and attribute."""

    def __init__(self, findings: Sequence[Findings], spec: JobSpec) -> None:
        self._spec = spec
        self._stored: dict[Key, list[Term]] = defaultdict(list)
        for finding in findings:
            for key, term in (*finding.early.items(), *finding.late.items()):
                self._stored[key].append(term)
        self._overwritten_sums = [
            (key, finding)
            for finding in findings
            for key, term in finding.early.items()
            if term.needs and term.over is BatchReduction.SUM and key not in term.uses
        ]
        self._reduced = {key for finding in findings for key in finding.reduced}
        self._positions = {key for finding in findings for key in finding.positions}
        self._handed_on = {key for finding in findings for key in finding.handed_on}
        self._fed_from_all_ranks = {at for finding in findings for at in finding.fed_from_all_ranks}
        used = {key for finding in findings for key in finding.used}
        self._derived_early = {
            key: term for finding in findings for key, term in finding.early.items() if key in used
        }

    def is_exchanged(self, key: Key) -> bool:
        """Return whether an attribute's new value may come from a collective, so workers probably agree on it."""
        return key[0] in self._fed_from_all_ranks or self._has(
            key, Reach.ALL_RANKS | Reach.MAYBE_ALL_RANKS
        )

    def is_share_of_count(self, key: Key) -> bool:
        """Return whether an attribute is a running sum that the adapter itself reduces across workers."""
        adds = any(term.uses.get(key) is Use.ADDED for term in self._terms(key))
        return adds and _is_among(key, self._reduced)

    def may_be_reduced(self, key: Key, place: Place) -> bool:
        """Return whether the step may add up this sum over the workers itself."""
        if place.rule is Rule.TOTAL and _is_among(key, self._reduced):
            return True
        from_caller = place.in_forward and (
            key[0] in self._fed_from_all_ranks or self._is_unreduced(key)
        )
        return place.rule.adds and (from_caller or self._has(key, Reach.MAYBE_ALL_RANKS))

    def doubt(self, key: Key, place: Place) -> str:
        """Return why the proposed rule is not certain, as the predicate of a sentence; empty if it is."""
        rule, spec = place.rule, self._spec
        if rule.is_missing:
            return place.why_no_rule
        is_merged_each_step = spec.distributed.strategy not in _MERGING_AFTER_ROUNDS
        if place.problem and place.is_used and is_merged_each_step:
            return place.problem
        if rule is Rule.SUM and is_merged_each_step and self._is_passed_on_while_partial(key):
            return READ_TOO_EARLY
        if rule is Rule.SUM and _is_among(key, self._reduced):
            return "is a sum that the adapter combines across workers itself"
        if rule.adds and self._has(key, Reach.TIMES_RANKS):
            return "gets a sum that is multiplied by the number of workers"
        if rule.adds and _is_among(key, self._handed_on):
            return "is passed to a function whose source cannot be read"
        if rule in (Rule.SUM, Rule.ELEMENTS) and _is_among(key, self._positions):
            return "is part of a queue or cursor that advances with each worker's samples"
        if self._rests_on_guess(key, rule):
            return "is computed by code that does not show how it covers the samples"
        has_parts = spec.hyperparameters.accumulate > 1
        if (
            rule is Rule.ONCE
            and has_parts
            and place.changes_early
            and self._has(key, Reach.ALL_RANKS)
        ):
            return "gets the result of a collective in each micro-batch"
        if self._may_be_per_sample(key, place):
            return "may hold a row for each of a worker's samples"
        return ""

    def dependents(self, candidates: set[Key], places: Mapping[Key, Place]) -> dict[Key, str]:
        """Return the ``candidates`` whose rule is unsafe because a related value has none, with the reasons.

        A total that is averaged must not be divided by a count that is summed.
        """
        counts: dict[Key, str] = {}
        totals = dict(sorted(self._handed_on - places.keys()))
        partial: dict[Key, str] = {}
        for key, candidate in places.items():
            if (
                candidate.rule.is_missing
                and candidate.is_used
                and candidate.changes_early
                and not self.is_exchanged(key)
            ):
                counts |= dict.fromkeys(self._inputs(key), candidate.path)
                if any(term.uses.get(key) is Use.ADDED for term in self._terms(key)):
                    totals[key[0]] = partial[updated(key)] = candidate.path
        own = {key: place.path for key, place in places.items() if place.carries_over}
        doubts = {}
        for key in candidates:
            place = places[key]
            uses = (input_key for term in self._terms(key) for input_key in term.uses)
            other = min(
                (partial[input_key] for input_key in uses if input_key in partial), default=None
            )
            if place.rule.adds:
                other = counts.get(key) or totals.get(key[0])
            if other:
                doubts[key] = f"is updated together with '{other}', which has no rule"
            elif place.rule in (Rule.ONCE, Rule.ELEMENTS) and not place.is_buffer:
                inputs = sorted(
                    own[input_key] for input_key in self._inputs(key) if input_key in own
                )
                if inputs and (place.rule is Rule.ONCE or self._inputs(key) & self._positions):
                    doubts[key] = f"is computed from '{inputs[0]}', which differs between workers"
        return doubts

    def _rests_on_guess(self, key: Key, rule: Rule) -> bool:
        """Return whether a sum or an extreme was read from code that is not wholly understood.

        A mean stands, because it is also what a buffer without a rule gets.
        """
        if not (rule.adds or rule in (Rule.MAX, Rule.MIN)):
            return False
        # Each function is read by itself, so a sum that another one has stored looks like a constant.
        elsewhere = {other for other, by in self._overwritten_sums if not _is_among(key, by.early)}
        has_count = any(_is_among(other, elsewhere) for other in self._inputs(key))
        return has_count or any(map(is_doubtful, self._terms(key)))

    def _may_be_per_sample(self, key: Key, place: Place) -> bool:
        """Return whether an attribute may hold per-sample state, like a leaky RNN's, that resembles a running mean."""
        value = place.value
        reduces = place.rule in (Rule.SUM, Rule.MEAN, Rule.MAX, Rule.MIN)
        if place.is_buffer or not reduces or not isinstance(value, Tensor):
            return False
        samples = self._spec.hyperparameters.batch_size // self._spec.resources.workers
        has_rows = sum(size > 1 for size in value.shape) > 1 or value.shape[:1] == (samples,)
        return has_rows and self._is_unreduced(key)

    def _is_unreduced(self, key: Key) -> bool:
        return any(term.is_per_sample for term in self._terms(key))

    def _is_passed_on_while_partial(self, key: Key) -> bool:
        others = (term for other, term in self._derived_early.items() if other != key)
        return any(updated(key) in term.uses for term in others)

    def _terms(self, key: Key) -> list[Term]:
        return [*self._stored.get(key, ()), *self._stored.get((ANY_OWNER, key[1]), ())]

    def _inputs(self, key: Key) -> set[Key]:
        return {input_key for term in self._terms(key) for input_key in attributes(term.uses)} - {
            key
        }

    def _has(self, key: Key, reach: Reach) -> bool:
        return any(term.reach & reach for term in self._terms(key))

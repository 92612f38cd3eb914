"""Writes the log lines that say how a buffer or attribute is merged, and how to declare another rule.

Each warning raises ``DistroMLError`` instead if the job is strict.
"""

from __future__ import annotations

from torch import Tensor

from distroml.runtime.training.state import guesses
from distroml.runtime.training.state.changes.place import Place
from distroml.runtime.training.state.changes.rules import DECLARED, Rule

_EFFECTS = {
    Rule.ONCE: "is updated once per step",
    Rule.SUM: "is summed over workers and micro-batches",
    Rule.TOTAL: "is summed over workers and micro-batches",
    Rule.MEAN: "is averaged over workers and micro-batches",
    Rule.MAX: "gets the maximum over workers and micro-batches",
    Rule.MIN: "gets the minimum over workers and micro-batches",
    Rule.ELEMENTS: "gets the elements that each worker sets",
    Rule.LOCAL: "stays with each worker",
}
KEPT_PER_WORKER = "Each worker keeps its own value, as under DDP."


def log_rule(place: Place) -> None:
    """Log the merge rule that source analysis inferred for a buffer or attribute."""
    if place.is_declared or place.rule not in _EFFECTS:
        return
    is_merged_attribute = not place.is_buffer and place.rule is not Rule.LOCAL
    other = Rule.SUM if place.rule is Rule.MEAN else Rule.MEAN
    example = declaration(place.path, Rule.LOCAL if is_merged_attribute else other)
    guesses.decided(
        place.path,
        f"{_title(place)} {_EFFECTS[place.rule]}, as read from the code that changes it. To choose another rule, declare "
        f"one such as {example}.",
    )


def log_reduced_by_step(place: Place) -> None:
    """Log that a change counts once, because the step was seen to make it the same on all workers."""
    guesses.decided(
        f"{place.path} is reduced",
        f"{_title(place)} changed identically on all workers in a step that used a collective, so the change counts once. To "
        f"add up the workers' changes, declare {declaration(place.path, Rule.SUM)}.",
    )


def warn_of_difference(place: Place, *, is_kept: bool) -> None:
    """Warn that no rule merges the values of the workers or micro-batches.

    Args:
        is_kept: each worker continues with its own value.
    """
    problem = place.why_no_rule
    if place.rule is Rule.ELEMENTS:
        problem = "has an element that several parts of a batch set to different values"
    elif not place.rule.is_missing:
        problem = (
            f"depends on the worker or its samples, which the rule '{place.rule}' does not cover"
        )
    if is_kept:
        warn(place, problem, KEPT_PER_WORKER, Rule.LOCAL)
    elif _has_mean(place):
        warn(place, problem, "It becomes the mean over the parts of the batch.", Rule.MEAN)
    else:
        warn(place, problem, "It takes the first worker's value, as under DDP.", Rule.SUM)


def warn_of_merged_cache(place: Place) -> None:
    """Warn that a cached buffer is merged or reset without the attributes that describe it."""
    local = f"Declare {declaration(place.path, Rule.LOCAL)}."
    guesses.unsure(
        place.path,
        f"{_title(place)} looks like a cache, but all workers share one value of it.",
        "It is merged like a running mean, so it may no longer match the layer's attributes.",
        "Register it with persistent=False." if place.is_saved_buffer else local,
    )


def warn_of_same_change(place: Place) -> None:
    """Warn that a change that was identical on all workers counts once, although it may be part of a sum."""
    fallback = "All workers changed it identically, so the change counts once, which is too little for a count of samples."
    warn(place, place.why_no_rule, fallback, Rule.ONCE)


def warn_of_updates_in_turn(place: Place) -> None:
    """Warn that a value without a merge rule is updated once per micro-batch, so it may depend on how batches are
    split.
    """
    fallback = "It is updated for each part of a batch, so it may depend on accumulate and on the number of workers."
    of_buffer = Rule.MEAN if _has_mean(place) else Rule.SUM
    warn(place, place.why_no_rule, fallback, of_buffer if place.is_buffer else Rule.LOCAL)


def warn_of_new_form(place: Place, fallback: str) -> None:
    """Warn that a value no longer has the shape or type that it was created with."""
    first = "register it with persistent=False and " if place.is_saved_buffer else ""
    guesses.unsure(
        place.path,
        f"{_title(place)} changed its shape or type during training.",
        fallback,
        f"Create it with its final shape and type, or {first}declare {declaration(place.path, Rule.LOCAL)}.",
    )


def warn(place: Place, problem: str, fallback: str, suggested: Rule) -> None:
    """Warn once about a buffer or attribute, and suggest a merge rule to declare.

    Args:
        problem: a phrase that follows the value's name, such as "depends on the worker".
        fallback: a sentence that describes what the runtime does instead.
    """
    allowed = [rule for rule in DECLARED if rule is not Rule.LOCAL or not place.is_saved_buffer]
    guesses.unsure(
        place.path,
        f"{_title(place)} {problem}.",
        fallback,
        f"Declare its rule in the adapter, as in {declaration(place.path, suggested)}; the rules are {', '.join(allowed)}.",
    )


def declaration(path: str, rule: Rule) -> str:
    """Return the ``state_rules`` assignment with which an adapter declares ``rule`` for ``path``."""
    return f'state_rules = {{"{path}": "{rule}"}}'


def _title(place: Place) -> str:
    return f"The {'buffer' if place.is_buffer else 'attribute'} '{place.path}'"


def _has_mean(place: Place) -> bool:
    value = place.value
    return not isinstance(value, Tensor) or value.is_floating_point() or value.is_complex()

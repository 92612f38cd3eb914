"""Determines a classifier's labels from the job, the dataset and the pretrained model."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import Any

from distroml.runtime.datasets.schema.labels import shown
from distroml.runtime.datasets.tasks.packing import Unfit
from distroml.spec.frameworks.fine_tunes.data_checks import MULTI, REGRESSION, SINGLE
from distroml.spec.frameworks.huggingface_section import MAX_LABELS, HuggingFace


@dataclass(frozen=True)
class Labels:
    """A classifier's problem type, and the mapping from dataset labels to model outputs.

    Args:
        names: the class name of each model output, in order.
        numbered: the class name for each integer label. If empty, label 3 is the class "3".
    """

    problem_type: str
    names: tuple[str, ...]
    numbered: tuple[str, ...] = ()

    def target(self, value: Any) -> int | float | list[float]:
        """Convert a sample's label to a class index, score or multi-hot vector. Raise ``Unfit`` if it is invalid."""
        if self.problem_type == REGRESSION:
            if not isinstance(value, int | float) or not math.isfinite(value):
                raise Unfit(f"has the label {value!r:.40}, and a regression needs a finite number")
            return float(value)
        if isinstance(value, list) != (self.problem_type == MULTI):
            raise Unfit(f"has the label {value!r:.40}, which does not fit {self.problem_type}")
        if self.problem_type == SINGLE:
            return self._output(value)
        if _is_multi_hot(value):
            raise _multi_hot(value)
        outputs = set(map(self._output, value))
        return [float(at in outputs) for at in range(len(self.names))]

    @cached_property
    def _outputs(self) -> dict[str, int]:
        return {name: at for at, name in enumerate(self.names)}

    def _output(self, value: Any) -> int:
        name = value
        if _is_whole(value) and 0 <= value < len(self.numbered):
            name = self.numbered[int(value)]
        elif _is_whole(value) and not self.numbered:
            name = str(int(value))
        if not isinstance(name, str) or name not in self._outputs:
            raise Unfit(
                f"has the label {value!r:.40}, and the classes are {shown(self.names)}. List all in huggingface.labels, or "
                "register the dataset without such samples"
            )
        return self._outputs[name]


def labels_for(
    section: HuggingFace,
    classes: Sequence[str],
    known: Sequence[str],
    values: Callable[[], Iterable[Any]],
) -> Labels:
    """Infer the problem type and class names. Raise ``Unfit`` if the labels are ambiguous or invalid.

    Args:
        classes: the dataset's names for its integer labels, if any.
        known: the pretrained model's class names, if it is a classifier.
        values: returns a lazy iterable of the samples' labels.
    """
    if section.problem_type == REGRESSION:
        return Labels(REGRESSION, ("LABEL_0",))
    kind = section.problem_type or (MULTI if isinstance(next(iter(values())), list) else SINGLE)
    numbered = tuple(classes)
    if section.labels:
        are_numbers = all(name.isdecimal() for name in section.labels)
        return Labels(kind, section.labels, numbered or (() if are_numbers else section.labels))
    if not (names := numbered):
        first_samples = _distinct(values())
        if (
            any(isinstance(label, float) for label in first_samples)
            and section.problem_type is None
        ):
            if kind == MULTI or all(map(_is_whole, first_samples)):
                raise Unfit(
                    "has a label that may be a class or a score. Set huggingface.problem_type"
                )
            return Labels(REGRESSION, ("LABEL_0",))
        if all(isinstance(label, str) for label in first_samples):
            names = tuple(sorted(first_samples))
        else:
            names = numbered = _names_of_numbers(first_samples, known)
    if set(names) <= set(known):  # a head that has learned these keeps its order
        names = tuple(known)
    if len(names) < 2:
        raise Unfit(
            f"and all others have the same class, {shown(names)}. List the classes in huggingface.labels"
        )
    return Labels(kind, names, numbered)


def refuse_one_hot(values: Sequence[Any]) -> None:
    """Raise ``Unfit`` if every label is [0, 1] or [1, 0], which indicates one-hot vectors, not class lists."""
    if all(value in ([0, 1], [1, 0]) for value in values):
        raise _multi_hot(values[0])


def _multi_hot(value: Any) -> Unfit:
    return Unfit(
        f"has the labels {value!r:.40}, which look like a 0 or 1 for each class; list its classes instead"
    )


def _distinct(values: Iterable[Any]) -> dict[Any, int]:
    """Map each distinct label to the index of its first sample. Stop at a fractional label, which implies regression."""
    first_samples: dict[Any, int] = {}
    for number, value in enumerate(values):
        for label in value if isinstance(value, list) else [value]:
            is_fraction = isinstance(label, float) and not label.is_integer()
            if not isinstance(label, str | int | float) or (
                is_fraction and not math.isfinite(float(label))
            ):
                raise Unfit(
                    f"has the label {value!r:.40}, which is neither a name nor a number", number
                )
            first_samples.setdefault(label, number)
            if is_fraction:
                return first_samples
        if len(first_samples) > MAX_LABELS:
            raise Unfit(f"is one of more than {MAX_LABELS:,} with different labels", number)
    return first_samples


def _names_of_numbers(first_samples: dict[Any, int], known: Sequence[str]) -> tuple[str, ...]:
    begins_with_name = isinstance(next(iter(first_samples)), str)
    for label, number in first_samples.items():
        is_class_number = _is_whole(label) and 0 <= label < MAX_LABELS
        if not (isinstance(label, str) if begins_with_name else is_class_number):
            raise Unfit(
                f"has the label {label!r:.40}; classes are all names, or all numbers from 0", number
            )
    count = int(max(first_samples)) + 1
    return tuple(known) if len(known) == count else tuple(map(str, range(count)))


def _is_whole(value: Any) -> bool:
    return isinstance(value, int) or (isinstance(value, float) and value.is_integer())


def _is_multi_hot(value: list[Any]) -> bool:
    return all(label in (0, 1) for label in value) and len(set(value)) < len(value)

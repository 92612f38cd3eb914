"""The built-in models on registered datasets: the transformer on tokens or text, the others on tables and images."""

from __future__ import annotations

import random
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

import numpy as np
from numpy.typing import NDArray

from distroml.errors import InvalidDataset
from distroml.runtime.datasets.formats import packed
from distroml.runtime.datasets.reading.dataset import Dataset
from distroml.runtime.datasets.schema.labels import classes_of
from distroml.runtime.training.batches.builtin import BYTE_VALUES
from distroml.runtime.training.batches.pairs import (
    LABEL,
    TOKENS,
    Pair,
    Pairing,
    is_tokens,
    value_of,
)
from distroml.runtime.training.batches.registered import Registered
from distroml.runtime.training.step.weighting.shares import IGNORED
from distroml.spec import JobSpec, option_value

TEXT_FIELDS = ("text", "txt")
_BORDER = b"\n"
_MIXED = (
    "Some samples are packed documents, with input_ids, labels and position_ids, and others are not; the transformer reads "
    "one kind. Prepare all datasets of a mix with --chat or --isolate."
)


def read_by_built_in(dataset: Dataset, spec: JobSpec) -> tuple[Registered, dict[str, int]]:
    """Return the dataset converted for ``spec.model``, and the model arguments inferred from it.

    This reads the first sample.

    Raises:
        InvalidDataset: the samples do not suit the model, or a required dataset option is missing.
    """
    first = _fields(dataset[0])
    if spec.model == "transformer":
        return _for_transformer(dataset, spec, Pairing.of(spec.dataset_options), first)
    pairing = Pairing.of(spec.dataset_options, side=int(option_value(spec, "dataset", "side")))
    return _for_classifier(dataset, spec, pairing.settled_by(dataset), first)


def _fields(sample: object) -> Mapping[str, Any]:
    if not isinstance(sample, Mapping):
        raise InvalidDataset(
            f"For a built-in model, dataset_options.transform must return a dict of fields, not a {type(sample).__name__}."
        )
    return sample


# --- mlp and cnn ---------------------------------------------------------------------------------------------------


@dataclass(frozen=True)
class _Classified:
    """A transform from a sample to float32 inputs and a validated class index."""

    pairing: Pairing
    classes: int

    def __call__(self, sample: Mapping[str, Any]) -> Pair:
        inputs, target = self.pairing(sample)
        if target.ndim or not 0 <= target < self.classes or target % 1:
            raise InvalidDataset(
                f"A sample has the target {target!s:.60}, which is not one of {self.classes} classes, numbered from 0. "
                "Set dataset_options.classes, or name another field in dataset_options.targets."
            )
        return inputs.astype(np.float32, copy=False), target.astype(np.int64, copy=False)


def _for_classifier(
    dataset: Dataset, spec: JobSpec, pairing: Pairing, first: Mapping[str, Any]
) -> tuple[Registered, dict[str, int]]:
    if (TOKENS in first or packed.is_packed(first)) and not pairing.targets:
        raise InvalidDataset(
            f"The model '{spec.model}' is a classifier, and {dataset!r} has tokens. Use model: transformer."
        )
    inputs, _ = pairing(first)
    # A transform may have given the labels of image folders another name.
    field = (
        pairing.targets if pairing.targets in {column.name for column in dataset.fields} else LABEL
    )
    classes = int(option_value(spec, "dataset", "classes")) or _classes_of(dataset, field)
    arguments = {"inputs": inputs.size, "classes": classes}
    if spec.model == "cnn" and inputs.ndim == 3 and inputs.shape[1] == inputs.shape[2]:
        arguments["colours"] = inputs.shape[0]
    return Registered(dataset, _Classified(pairing, classes)), arguments


def _classes_of(dataset: Dataset, field: str) -> int:
    if not all(field in classes_of(member.index.summary) for member in dataset.members):
        raise InvalidDataset(
            f"{dataset!r} does not specify the number of classes; set dataset_options.classes."
        )
    return len(dataset.classes[field])


# --- transformer ---------------------------------------------------------------------------------------------------


@dataclass(frozen=True)
class _Tokens:
    """A transform from a token sequence to next-token inputs and targets of length ``context``.

    Longer sequences are cropped to a random window. Shorter ones are padded with targets that the loss ignores.
    """

    field: str
    context: int
    vocabulary: int

    def __call__(self, sample: Mapping[str, Any]) -> Pair:
        if self.field == packed.INPUT_IDS and packed.is_packed(sample):
            raise InvalidDataset(_MIXED)
        tokens = _tokens_of(sample, self.field)
        if len(tokens) > self.context + 1:
            begin = random.randrange(len(tokens) - self.context)
            tokens = tokens[begin : begin + self.context + 1]
        _check_vocabulary(tokens, self.vocabulary)
        inputs = np.zeros(self.context, np.int64)
        targets = np.full(self.context, IGNORED, np.int64)
        inputs[: len(tokens) - 1], targets[: len(tokens) - 1] = tokens[:-1], tokens[1:]
        return inputs, targets


@dataclass(frozen=True)
class _Documents:
    """A transform from packed documents to (token, position) inputs and per-document next-token targets."""

    context: int
    vocabulary: int

    def __call__(self, sample: Mapping[str, Any]) -> Pair:
        if not packed.is_packed(sample):
            raise InvalidDataset(_MIXED)
        tokens, labels, positions = (_tokens_of(sample, name) for name in packed.FIELDS)
        if not len(tokens) == len(labels) == len(positions):
            raise InvalidDataset(
                f"The fields {', '.join(packed.FIELDS)} of a sample differ in length."
            )
        if positions[0] or ((positions[1:] != 0) & (np.diff(positions) != 1)).any():
            raise InvalidDataset("The position_ids of a sample must count from 0 in each document.")
        if len(tokens) > self.context:
            raise InvalidDataset(
                f"A sample has {len(tokens):,} tokens of packed documents, which are never truncated, but the model has a context of "
                f"{self.context:,}. Raise model_options.context, or prepare the dataset with a smaller --context."
            )
        _check_vocabulary(np.concatenate([tokens, labels[labels != IGNORED]]), self.vocabulary)
        inputs = np.zeros((self.context, 2), np.int64)
        targets = np.full(self.context, IGNORED, np.int64)
        inputs[: len(tokens), 0], inputs[: len(tokens), 1] = tokens, positions
        targets[: len(tokens) - 1] = np.where(positions[1:] == 0, IGNORED, labels[1:])
        return inputs, targets


def _check_vocabulary(tokens: NDArray[Any], vocabulary: int) -> None:
    if tokens.min() < 0 or tokens.max() >= vocabulary:
        raise InvalidDataset(
            f"A sample has tokens from {tokens.min()} to {tokens.max()}, and the vocabulary has {vocabulary}; "
            "set dataset_options.vocabulary."
        )


def _tokens_of(sample: Mapping[str, Any], field: str) -> NDArray[Any]:
    value = value_of(sample, field, "inputs")
    if isinstance(value, str | bytes):
        text = value.encode(errors="replace") if isinstance(value, str) else value
        # The delimiters give even an empty string a token to predict.
        return np.frombuffer(_BORDER + text + _BORDER, np.uint8)
    tokens = np.asarray(value)
    if not is_tokens(tokens):
        raise InvalidDataset(
            f"The transformer reads a text or a row of at least two tokens, and the field {field!r} has {value!r:.60}. "
            "Name another in dataset_options.inputs."
        )
    return tokens


def _for_transformer(
    dataset: Dataset, spec: JobSpec, pairing: Pairing, first: Mapping[str, Any]
) -> tuple[Registered, dict[str, int]]:
    usual = tuple(name for name in (TOKENS, *TEXT_FIELDS) if name in first)[:1]
    fields = pairing.inputs or usual or ((packed.INPUT_IDS,) if packed.is_packed(first) else ())
    if len(fields) != 1 or pairing.targets:
        raise InvalidDataset(
            "The transformer predicts the next token of one field with text or tokens: name that in "
            f"dataset_options.inputs, and leave dataset_options.targets out. {dataset!r} has: {', '.join(first)}."
        )
    _tokens_of(first, fields[0])
    is_text = isinstance(first[fields[0]], str | bytes)
    vocabulary = int(option_value(spec, "dataset", "vocabulary"))
    vocabulary = vocabulary or (BYTE_VALUES if is_text else _setting(dataset, "vocabulary"))
    if not vocabulary:
        raise InvalidDataset(
            f"{dataset!r} does not specify the vocabulary size; set dataset_options.vocabulary."
        )
    context = int(option_value(spec, "model", "context"))
    if "context" not in spec.model_options:
        context = _setting(dataset, "context") or context
    if fields[0] == packed.INPUT_IDS and packed.is_packed(first):
        data = Registered(dataset, _Documents(context, vocabulary))
    else:
        data = Registered(dataset, _Tokens(fields[0], context, vocabulary), draws=True)
    return data, {"vocabulary": vocabulary, "context": context}


def _setting(dataset: Dataset, name: str) -> int:
    """Return the largest value of a setting among the members of a dataset mix, or 0 if none has it."""
    return max(int(member.index.summary.settings.get(name) or 0) for member in dataset.members)

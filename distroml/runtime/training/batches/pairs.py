"""From the fields of a sample to a pair (inputs, targets), which the default ``forward`` and ``loss`` work with."""

from __future__ import annotations

from collections.abc import Container, Mapping
from dataclasses import dataclass, field, replace
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch.nn import functional

from distroml.common.text.suggestions import meant
from distroml.errors import InvalidDataset
from distroml.runtime.datasets.formats.packed import INPUT_IDS, is_packed
from distroml.runtime.datasets.reading.collating import dtypes_of
from distroml.runtime.datasets.reading.dataset import Dataset
from distroml.runtime.datasets.schema.fields import is_index

Pair = tuple[NDArray[Any], NDArray[Any]]
TOKENS, IMAGE, LABEL = "tokens", "image", "label"
"""The fields that tokens and image folders have."""
MAX_SHOWN_FIELDS = 20


@dataclass(frozen=True)
class Pairing:
    """Which fields are what. What is left out follows from the sample.

    Args:
        side: images are scaled to a square of so many pixels; None: they stay as they are.
        dtypes: of the fields, which a sample's values do not always show.
    """

    inputs: tuple[str, ...] = ()
    targets: str = ""
    side: int | None = None
    dtypes: Mapping[str, np.dtype[Any]] = field(default_factory=dict)

    @classmethod
    def of(cls, options: Mapping[str, Any], side: int | None = None) -> Pairing:
        """As ``dataset_options`` say."""
        names = (name.strip() for name in str(options.get("inputs", "")).split(","))
        side = options.get("side", side)
        if side is not None and (type(side) is not int or side < 1):
            raise InvalidDataset(f"dataset_options.side is a number of pixels, not {side!r}.")
        return cls(tuple(filter(None, names)), str(options.get("targets", "")).strip(), side)

    @property
    def is_asked_for(self) -> bool:
        return bool(self.inputs or self.targets)

    def settled_by(self, dataset: Dataset) -> Pairing:
        """With the types of its fields, and "all but the targets" named once, by the first sample.

        Others may have their fields in another order. An index of the rows is no input: it often gives the target away.
        """
        known = dtypes_of(() if dataset.transforms.functions else dataset.members)
        dtypes = {name: one for name, one in known.items() if isinstance(one, np.dtype)}
        typed = replace(self, dtypes=dtypes)
        if self.inputs or not self.targets or not isinstance(first := dataset[0], Mapping):
            return typed
        fields = (one for member in dataset.members for one in member.index.summary.fields)
        indexes = {one.name for one in fields if is_index(one)}
        return replace(typed, inputs=self._fields_of(first, indexes)[0])

    def __call__(self, sample: Mapping[str, Any]) -> Pair:
        """Integers become int64, other numbers float32, an image float32 [3, height, width] from 0 to 1.

        Several inputs are joined into one vector. Tokens without targets predict the next token.

        Raises:
            InvalidDataset: a field is missing or has no numbers; the message has advice.
        """
        inputs, targets = self._fields_of(sample)
        if not targets:
            if inputs == (INPUT_IDS,) and is_packed(sample):
                raise InvalidDataset(
                    "A pair of inputs and next tokens would ignore the labels and position_ids of these samples. Leave "
                    "dataset_options.inputs out, and give all three fields to the model in the adapter's forward."
                )
            tokens = self._numbers(sample, inputs[0], "inputs")
            if len(inputs) > 1 or not is_tokens(tokens):
                raise InvalidDataset(
                    "Only a row of tokens has targets of its own; name the field to predict in dataset_options.targets. "
                    f"The samples have: {_shown(sample)}."
                )
            return tokens[:-1], tokens[1:]
        return self._inputs(sample, inputs), self._numbers(sample, targets, "targets")

    def _fields_of(
        self, sample: Mapping[str, Any], indexes: Container[str] = ()
    ) -> tuple[tuple[str, ...], str]:
        if self.inputs:
            return self.inputs, self.targets or (LABEL if self.inputs == (IMAGE,) else "")
        if TOKENS in sample:
            return (TOKENS,), self.targets
        if IMAGE in sample:
            return (IMAGE,), self.targets or LABEL
        others = tuple(name for name in sample if name != self.targets and name not in indexes)
        if self.targets and others:
            return others, self.targets
        raise InvalidDataset(
            "Specify the input and target fields in dataset_options.inputs and dataset_options.targets. The "
            f"samples have: {_shown(sample)}."
        )

    def _inputs(self, sample: Mapping[str, Any], names: tuple[str, ...]) -> NDArray[Any]:
        if len(names) == 1 and _is_image(sample.get(names[0])):
            return self._picture(sample[names[0]])
        parts = [self._numbers(sample, name, "inputs") for name in names]
        if len(parts) == 1 and parts[0].ndim:
            return parts[0]
        return np.concatenate([part.ravel() for part in parts], dtype=np.float32)

    def _numbers(self, sample: Mapping[str, Any], name: str, option: str) -> NDArray[Any]:
        """A field as int64 or float32, or as uint64 where only that holds it."""
        value = value_of(sample, name, option)
        try:
            numbers = np.asarray(value)
        except ValueError:  # rows of different lengths
            numbers = np.asarray(None)
        if numbers.dtype.kind not in "biuf":
            raise InvalidDataset(
                f"The field {name!r} does not hold numbers, but {value!r:.60}. Name other fields in "
                f"dataset_options.{option}, or convert it to numbers with dataset_options.transform."
            )
        dtype = self.dtypes.get(name, numbers.dtype)
        if dtype == np.uint64 and numbers.min(initial=0) >= 0:
            is_numpy = isinstance(value, np.ndarray | np.generic)  # also where int64 would do
            if not is_numpy or numbers.max(initial=0) >= 2**63:
                return np.array(value, np.uint64).view(np.uint64)
        return numbers.astype(np.float32 if "f" in (dtype.kind, numbers.dtype.kind) else np.int64)

    def _picture(self, image: NDArray[np.uint8]) -> NDArray[np.float32]:
        pixels = np.ascontiguousarray(image.transpose(2, 0, 1), dtype=np.float32) / np.float32(255)
        if self.side is None or pixels.shape[1:] == (self.side, self.side):
            return pixels
        scaled = functional.interpolate(
            torch.from_numpy(pixels)[None], (self.side, self.side), mode="bilinear", antialias=True
        )
        square: NDArray[np.float32] = scaled[0].numpy()
        return square


def value_of(sample: Mapping[str, Any], name: str, option: str) -> Any:
    """Raises ``InvalidDataset`` where the field that ``dataset_options.<option>`` names is missing or empty."""
    if name not in sample:
        raise InvalidDataset(
            f"A sample has no field {name!r} for dataset_options.{option}{meant(name, list(map(str, sample)))}. It has: "
            f"{_shown(sample)}."
        )
    if sample[name] is None:
        raise InvalidDataset(
            f"A sample has no value in the field {name!r}. Fill it in with dataset_options.transform, or leave such "
            "samples out with 'distroml dataset prepare'."
        )
    return sample[name]


def is_tokens(numbers: NDArray[Any]) -> bool:
    return numbers.dtype.kind == "i" and numbers.ndim == 1 and len(numbers) > 1


def stacked(pairs: list[Pair]) -> tuple[torch.Tensor, torch.Tensor]:
    """One batch. A transform may give integers among floats, so a part is float32 unless all of it is integers."""
    inputs, targets = (torch.from_numpy(_stacked(part)) for part in zip(*pairs, strict=True))
    return inputs, targets


def _stacked(parts: tuple[NDArray[Any], ...]) -> NDArray[Any]:
    found = np.stack(parts)
    if found.dtype != np.float64:
        return found
    if all(one.dtype.kind != "f" for one in parts) and found.min(initial=0) >= 0:
        return np.stack(parts, dtype=np.uint64, casting="unsafe")  # int64 beside uint64
    return found.astype(np.float32)


def _is_image(value: object) -> bool:
    return isinstance(value, np.ndarray) and value.dtype == np.uint8 and value.ndim == 3


def _shown(sample: Mapping[str, Any]) -> str:
    names = list(map(str, sample))
    return ", ".join(names[:MAX_SHOWN_FIELDS]) + ", …" * (len(names) > MAX_SHOWN_FIELDS)

"""Converts a sample's fields to the pair (inputs, targets) that the default ``forward`` and ``loss`` expect."""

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
"""The field names of token datasets and image folders."""
MAX_SHOWN_FIELDS = 20


@dataclass(frozen=True)
class Pairing:
    """A choice of input and target fields that converts samples to pairs. Omitted fields are inferred.

    Args:
        side: the side, in pixels, of the square that images are scaled to. None leaves them unscaled.
        dtypes: the dtypes of the fields, which a sample's values do not always reveal.
    """

    inputs: tuple[str, ...] = ()
    targets: str = ""
    side: int | None = None
    dtypes: Mapping[str, np.dtype[Any]] = field(default_factory=dict)

    @classmethod
    def of(cls, options: Mapping[str, Any], side: int | None = None) -> Pairing:
        """Create a pairing from a job's ``dataset_options``."""
        names = (name.strip() for name in str(options.get("inputs", "")).split(","))
        side = options.get("side", side)
        if side is not None and (type(side) is not int or side < 1):
            raise InvalidDataset(f"dataset_options.side is a number of pixels, not {side!r}.")
        return cls(tuple(filter(None, names)), str(options.get("targets", "")).strip(), side)

    @property
    def is_asked_for(self) -> bool:
        return bool(self.inputs or self.targets)

    def settled_by(self, dataset: Dataset) -> Pairing:
        """Return a copy with the dataset's dtypes, and with implicit inputs resolved from its first sample.

        Inputs are resolved once because other samples may order their fields differently. A row index is not used as an
        input, since it often reveals the target.
        """
        known = dtypes_of(() if dataset.transforms.functions else dataset.members)
        dtypes = {name: dtype for name, dtype in known.items() if isinstance(dtype, np.dtype)}
        typed = replace(self, dtypes=dtypes)
        if self.inputs or not self.targets or not isinstance(first := dataset[0], Mapping):
            return typed
        fields = (column for member in dataset.members for column in member.index.summary.fields)
        indexes = {column.name for column in fields if is_index(column)}
        return replace(typed, inputs=self._fields_of(first, indexes)[0])

    def __call__(self, sample: Mapping[str, Any]) -> Pair:
        """Convert a sample to (inputs, targets).

        Integers become int64, other numbers float32, and an image float32 [3, height, width] from 0 to 1.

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
        """Return a field as an int64 or float32 array, or as uint64 if its values may need that range."""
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
    """Return the field that ``dataset_options.<option>`` names; raise ``InvalidDataset`` if it is missing or None."""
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
    """Stack pairs into one batch. Integers mixed with floats, as a transform may return them, become float32."""
    inputs, targets = (torch.from_numpy(_stacked(part)) for part in zip(*pairs, strict=True))
    return inputs, targets


def _stacked(parts: tuple[NDArray[Any], ...]) -> NDArray[Any]:
    batch = np.stack(parts)
    if batch.dtype != np.float64:
        return batch
    if all(part.dtype.kind != "f" for part in parts) and batch.min(initial=0) >= 0:
        return np.stack(parts, dtype=np.uint64, casting="unsafe")  # int64 beside uint64
    return batch.astype(np.float32)


def _is_image(value: object) -> bool:
    return isinstance(value, np.ndarray) and value.dtype == np.uint8 and value.ndim == 3


def _shown(sample: Mapping[str, Any]) -> str:
    names = list(map(str, sample))
    return ", ".join(names[:MAX_SHOWN_FIELDS]) + ", …" * (len(names) > MAX_SHOWN_FIELDS)

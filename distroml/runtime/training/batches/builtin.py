"""The built-in datasets, each in a training and a held-out part: synthetic, digits, text."""

from __future__ import annotations

import gzip
import hashlib
import importlib.util
import io
import os
from collections.abc import Callable, Iterator
from pathlib import Path

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from distroml.errors import InvalidSpec
from distroml.runtime.datasets.order.permutation import MULTIPLIER_1, MULTIPLIER_2, round_keys
from distroml.runtime.training.batches.sample_order import Indices, permute

SYNTHETIC_NOISE = 1.0
SYNTHETIC_DISTANCE = 0.28
"""Typical size of a class centre's components, in units of the noise. The classes can be learned, but not at once."""
MAX_CACHED_VALUES = 1 << 20
"""The largest synthetic dataset, in values, that is cached once generated (4 MiB)."""
MAX_HOLDOUT_SAMPLES = 2048
DIGITS_CLASSES = 10
DIGITS_SCALE = 16.0
BYTE_VALUES = 256

Pair = tuple[Tensor, Tensor]


class TensorPairs:
    """Inputs and targets held in memory."""

    def __init__(self, inputs: Tensor, targets: Tensor, digest: str) -> None:
        self.inputs, self.targets, self.digest = inputs, targets, digest

    def __len__(self) -> int:
        return self.inputs.shape[0]

    def batch(self, indices: Indices) -> Pair:
        """Return the inputs [n, ...] and targets [n, ...] at ``indices``."""
        rows = torch.from_numpy(indices)
        return self.inputs[rows], self.targets[rows]


class Noisy:
    """A dataset that adds fresh noise to its inputs on every read, to imitate random augmentation."""

    def __init__(self, samples: TensorPairs, noise: float) -> None:
        self._samples, self._noise = samples, noise
        self.digest = samples.digest

    def __len__(self) -> int:
        return len(self._samples)

    def batch(self, indices: Indices) -> Pair:
        inputs, targets = self._samples.batch(indices)
        return inputs + self._noise * torch.randn_like(inputs), targets


# --- synthetic -------------------------------------------------------------------------------------------------


class Synthetic:
    """Noisy points around one random centre per class, each a pure function of its index.

    Only integer arithmetic decides the values, so that every machine generates the same data.

    Args:
        first: index of the first sample; the held-out part begins where the training part ends.
    """

    def __init__(self, samples: int, features: int, classes: int, first: int = 0) -> None:
        self._first, self._samples, self._features = first, samples, features
        name = f"synthetic/1/{samples}/{features}/{classes}/{first}"
        self.digest = hashlib.sha256(name.encode()).hexdigest()
        self._classes = classes
        centres = _noise(np.arange(classes * features, dtype=np.uint64) + np.uint64(1 << 62))
        self._centres = centres.reshape(classes, features) * np.float32(SYNTHETIC_DISTANCE)
        is_small = samples * features <= MAX_CACHED_VALUES
        self._cache = _SampleCache(samples, features) if is_small else None

    def __len__(self) -> int:
        return self._samples

    def batch(self, indices: Indices) -> Pair:
        """Return float32 inputs [n, features] and int64 classes [n]."""
        if self._cache is None:
            return self._generate(indices)
        return self._cache.batch(indices, self._generate)

    def _generate(self, indices: Indices) -> Pair:
        numbers = indices.astype(np.uint64) + np.uint64(self._first)
        targets = (_mix(numbers + np.uint64(1 << 61)) % np.uint64(self._classes)).astype(np.int64)
        lanes = np.arange(self._features, dtype=np.uint64)
        noise = _noise(numbers[:, None] * np.uint64(self._features) + lanes)
        inputs = self._centres[targets] + noise * np.float32(SYNTHETIC_NOISE)
        return torch.from_numpy(inputs), torch.from_numpy(targets)


class _SampleCache:
    """A cache of generated samples, filled on demand so that it does not delay the worker's startup.

    Health checks do not search this object, so filling it does not count as a change of the dataset.
    """

    def __init__(self, samples: int, features: int) -> None:
        self._is_cached = np.zeros(samples, dtype=bool)
        self._inputs = torch.empty(samples, features)
        self._targets = torch.empty(samples, dtype=torch.int64)

    def batch(self, indices: Indices, generate: Callable[[Indices], Pair]) -> Pair:
        missing = indices[~self._is_cached[indices]]
        if missing.size:
            new_rows = torch.from_numpy(missing)
            self._inputs[new_rows], self._targets[new_rows] = generate(missing)
            self._is_cached[missing] = True
        rows = torch.from_numpy(indices)
        return self._inputs[rows], self._targets[rows]


def synthetic(samples: int, features: int, classes: int) -> tuple[Synthetic, Synthetic]:
    """Return the synthetic training set and a held-out set an eighth its size (64 to 2048 samples)."""
    held_out = max(64, min(MAX_HOLDOUT_SAMPLES, samples // 8))
    train = Synthetic(samples, features, classes)
    return train, Synthetic(held_out, features, classes, first=samples)


def _mix(values: NDArray[np.uint64]) -> NDArray[np.uint64]:
    values = values * np.uint64(0x9E3779B97F4A7C15)
    values = (values ^ (values >> np.uint64(30))) * np.uint64(MULTIPLIER_1)
    values = (values ^ (values >> np.uint64(27))) * np.uint64(MULTIPLIER_2)
    return values ^ (values >> np.uint64(31))


def _noise(numbers: NDArray[np.uint64]) -> NDArray[np.float32]:
    """Hash each number to an approximately standard normal value.

    The value is the scaled sum of the four 16-bit quarters of the hash (Irwin-Hall).
    """
    quarters = _mix(numbers).view(np.uint16).reshape(*numbers.shape, 4)
    sums = quarters.sum(axis=-1, dtype=np.int64) - 2 * 65_535
    return (sums * np.float64(3.0**0.5 / 65_536)).astype(np.float32)


# --- digits ----------------------------------------------------------------------------------------------------


def digits(holdout: float, noise: float = 0.0) -> tuple[TensorPairs | Noisy, TensorPairs]:
    """Return scikit-learn's 1,797 handwritten digits as a training set and a held-out set.

    Inputs are float32 [n, 64] in 0..1, and classes are int64 [n].

    Args:
        noise: standard deviation of what is added to each training sample whenever it is read.

    Raises:
        InvalidSpec: scikit-learn is not installed on this node.
    """
    table = _digits_table()
    digest = hashlib.sha256(table.tobytes() + repr(holdout).encode()).hexdigest()
    keys = round_keys("digits-holdout", 0, 0)
    table = table[permute(np.arange(len(table)), len(table), keys)]
    inputs = torch.from_numpy((table[:, :-1] / DIGITS_SCALE).astype(np.float32))
    targets = torch.from_numpy(table[:, -1].astype(np.int64))
    cut = max(1, round(len(table) * (1 - holdout)))
    trained = TensorPairs(inputs[:cut], targets[:cut], digest)
    held_out = TensorPairs(inputs[cut:], targets[cut:], digest)
    return Noisy(trained, noise) if noise else trained, held_out


def _digits_table() -> NDArray[np.float64]:
    """Load the digits as rows of 64 pixels (0..16) and a class.

    Importing scikit-learn takes longer than the rest of a worker's startup, so its data file is read directly. The
    import is a fallback for versions that store the file elsewhere.
    """
    module_spec = importlib.util.find_spec("sklearn")
    if module_spec is None or module_spec.origin is None:
        raise InvalidSpec(
            "Dataset 'digits' needs scikit-learn on each node: pip install '.[digits]' in DistroML's repository.",
            field="dataset",
        )
    file = Path(module_spec.origin).parent / "datasets" / "data" / "digits.csv.gz"
    if file.is_file():
        text = gzip.decompress(file.read_bytes()).decode("ascii")
        return np.loadtxt(io.StringIO(text), delimiter=",")
    from sklearn.datasets import load_digits

    loaded = load_digits()
    return np.column_stack([loaded.data, loaded.target]).astype(np.float64)


# --- text ------------------------------------------------------------------------------------------------------


class Windows:
    """Byte-level text cut into windows of ``context`` bytes, each predicting the next byte."""

    def __init__(self, text: NDArray[np.uint8], context: int, digest: str) -> None:
        self._text, self._context, self.digest = text, context, digest
        self._lanes = np.arange(context + 1)

    def __len__(self) -> int:
        return max(0, (self._text.size - 1) // self._context)

    def batch(self, indices: Indices) -> Pair:
        """Return int64 inputs and targets [n, context]. The targets are the inputs shifted by one byte."""
        places = indices[:, None] * self._context + self._lanes
        tokens = torch.from_numpy(self._text[places].astype(np.int64))
        return tokens[:, :-1], tokens[:, 1:]


def text(path: str, max_bytes: int, holdout: float, context: int) -> tuple[Windows, Windows]:
    """Load a text, and split it into a training set and a held-out set taken from its end.

    Args:
        path: a file, a directory (all its files in order of path) or "" for the Python standard library.

    Raises:
        InvalidSpec: nothing there, or too little for one window in each part.
    """
    content = bytearray()
    for file in _text_files(path):
        with file.open("rb") as stream:
            content += stream.read(max_bytes - len(content))
        if len(content) >= max_bytes:
            break
    tokens = np.frombuffer(bytes(content), dtype=np.uint8)
    cut = round(tokens.size * (1 - holdout))
    if min(cut, tokens.size - cut) <= context:
        raise InvalidSpec(
            f"Dataset 'text' has {tokens.size} bytes at {path or 'the standard library'!r}: too few for "
            f"windows of {context} bytes with a holdout of {holdout:g}. Give more text, a smaller "
            "model_options.context or another dataset_options.holdout.",
            field="dataset_options.path",
        )
    digest = hashlib.sha256(content).hexdigest()
    return Windows(tokens[:cut], context, digest), Windows(tokens[cut:], context, digest)


def _text_files(path: str) -> Iterator[Path]:
    if not path:
        yield from sorted(Path(os.__file__).parent.glob("*.py"))
        return
    location = Path(path)
    if location.is_file():
        yield location
    elif location.is_dir():
        for folder, folders, names in os.walk(location):
            folders[:] = sorted(name for name in folders if not name.startswith("."))
            yield from (Path(folder, name) for name in sorted(names) if not name.startswith("."))
    else:
        raise InvalidSpec(
            f"Dataset 'text' finds no file or directory {path!r} on this node (working directory "
            f"{os.getcwd()}).",
            field="dataset_options.path",
        )

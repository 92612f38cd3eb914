"""Follows which samples each step reads, so that another number of ranks can be checked against them."""

from __future__ import annotations

import itertools
import weakref
import zlib
from collections import Counter, deque
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final

import numpy as np
import torch
from torch import Tensor
from torch.utils.data import IterableDataset

from distroml.runtime.script.inside.state.loaders.parts import parts_of
from distroml.runtime.script.inside.state.resizes.shares import Extent
from distroml.runtime.script.inside.state.resizes.verdicts import MODEL, Samples, Step

MAX_BATCHES: Final = 1024
"""The most batches of one step, with those that are fetched ahead, whose samples are kept."""
MAX_SAMPLES: Final = 4096
"""The most samples of one batch that are told apart. A larger batch is only counted."""
MAX_ELEMENTS, MAX_TOKENS = 64, 16_384
"""How many evenly spaced elements of a sample its digest covers, and how many if they are a row of whole numbers."""
IGNORED_LABEL: Final = -100
_ODD: Final = np.uint64(0x9E3779B97F4A7C15)
_WORDS: Final = {1: torch.uint8, 2: torch.int16, 4: torch.int32, 8: torch.int64}

_trails: weakref.WeakValueDictionary[int, Trail] = weakref.WeakValueDictionary()
_numbers = itertools.count()


class Trail:
    """The samples in the latest batches of one source, and the batches of its last step.

    Args:
        loader: returns the source's loader or iterable.
        held: returns how many of its batches wait for a later step.
        line: the line of a marked iterable that reads no loader.
    """

    def __init__(self, loader: Callable[[], Any], held: Callable[[], int] = int, line: int = 0) -> None:  # fmt: skip
        self._loader, self._prefetched, self.line = loader, held, line
        self.returned = 0
        """The number of batches that a replay has taken too many, and that wait for the script."""
        self._batches: deque[Samples] = deque(maxlen=MAX_BATCHES)
        """The batches that no finished step has consumed."""
        self._count = 0
        """The number of batches that the present pass has given."""
        self._first_size: int | None = None
        self.step: Step | None = None
        self.streak = 0
        """The number of steps in a row that have read it."""
        self.marks: dict[Any, int] = {}
        """A checksum of each generator and variable with which its pass began."""
        _trails[next(_numbers)] = self

    @property
    def extent(self) -> Extent:
        extent = extent_of(self._loader())
        return extent._replace(batch_size=extent.batch_size or self._first_size) if self.line else extent  # fmt: skip

    @property
    def consumed(self) -> int:
        """The number of batches of the present pass that have reached the script."""
        return self._count - self._held()

    def add(self, number: int, batch: object, indices: object = None) -> None:
        """Note the batch with this ``number`` in its pass, counted from 1, before the script can change it."""
        self._count = number
        self._batches.append(samples := samples_of(batch, indices))
        self._first_size = self._first_size or samples.size

    def end_step(self) -> None:
        """Take the batches that have reached the script since the last call as those of a step."""
        count = len(self._batches) - self._held()
        self.streak = self.streak + 1 if count > 0 else 0
        if count > 0:
            self._take(count)

    def take_again(self, first: int, end: int) -> Step | None:
        """Take the batches from ``first`` to before ``end`` as the last step, after the source has gone to a saved position."""
        oldest, consumed = self._count - len(self._batches), max(0, len(self._batches) - self._held())  # fmt: skip
        batches = [self._batches.popleft() for _ in range(consumed)]
        self.step, self.streak = None, 0
        if oldest <= first < end <= oldest + consumed:
            samples = Samples.joined(batches[first - oldest : end - oldest])
            self.step, self.streak = self._step(samples, (first, end), samples.size), 1
            self.step = self.step._replace(age=int(end < oldest + consumed))
        return self.step

    def state_dict(self) -> dict[str, Any]:
        """Return what a new process needs of it, in types that any later release can read."""
        waiting = [tuple(batch) for batch in self._batches]
        return {"extent": tuple(self.extent), "held": self._held(), "waiting": waiting, "count": self._count, "marks": self.marks}  # fmt: skip

    def load_state_dict(self, saved: dict[str, Any] | None) -> None:
        """Go on from a ``state_dict``, or forget everything for None."""
        self._batches.clear()
        self.step, self.streak = None, 0
        if saved is not None:
            self._batches.extend(Samples(*batch) for batch in saved["waiting"])
            self._count, self.marks = saved["count"], saved["marks"]

    def _held(self) -> int:
        return self._prefetched() + self.returned

    def _take(self, count: int) -> None:
        samples = Samples.joined([self._batches.popleft() for _ in range(count)])
        last, end = self.step, self._count - len(self._batches)
        if count <= end and end != self.extent.length:
            self.step = self._step(samples, (end - count, end), samples.size)
        elif last and last.is_usual and last.batches and last.batches[1] == end - count:
            self.step = last._replace(age=1)
        else:
            step = self._step(samples, None, last.usual_size if last else samples.size)
            self.step = step._replace(begun=0 if end == self.extent.length else end)

    def _step(self, samples: Samples, batches: tuple[int, int] | None, usual_size: int) -> Step:
        dataset_size = _length_of(getattr(self._loader(), "dataset", None))
        return Step(samples, batches, usual_size, self.extent, dataset_size, self.line)


class ModelInputs(Trail):
    """The samples that go into the model, for a loop that gets them in its own way. They cannot be read again."""

    def __init__(self) -> None:
        super().__init__(lambda: None, line=MODEL)

    def note(self, arguments: object) -> None:
        self.add(self._count + 1, arguments)


def end_step() -> None:
    """Note a step boundary in all sources."""
    for trail in list(_trails.values()):
        trail.end_step()


def forget_steps(but: Trail | None = None) -> None:
    """Forget what the sources have given on their way to a snapshot, which belongs to no step."""
    for trail in list(_trails.values()):
        if trail is not but:
            trail.take_again(0, 0)


def main_trail() -> Trail | None:
    """Return the source that most steps in a row have read, up to the last. An evaluation's is read only now and then."""
    read = [trail for trail in list(_trails.values()) if trail.streak and trail.step]
    return max(read, key=_precedence, default=None)


def _precedence(trail: Trail) -> tuple[bool, bool, int]:
    # A loader that an epoch makes anew has a short streak, but is in the middle of its pass.
    return trail.line != MODEL, bool(trail.step and trail.step.is_usual), trail.streak


def stored(step: Step) -> tuple[Any, ...]:
    return tuple(step.samples), step.batches, step.usual_size, tuple(step.extent), *step[4:]


def step_from(fields: tuple[Any, ...]) -> Step:
    samples, batches, usual_size, extent, *rest = fields
    return Step(Samples(*samples), batches, usual_size, Extent(*extent), *rest)


def extent_of(loader: Any) -> Extent:
    """Return how a loader, or any other iterable, divides an epoch. A stream's length is only an estimate."""
    attributes = getattr(loader, "__dict__", {})
    sizes = attributes.get("batch_size"), getattr(attributes.get("batch_sampler"), "batch_size", None)  # fmt: skip
    is_stream = isinstance(attributes.get("dataset"), IterableDataset)
    size = next((size for size in sizes if type(size) is int), None)
    return Extent(size, None if is_stream else _length_of(loader))


def samples_of(batch: object, indices: object = None) -> Samples:
    """Return the samples of a batch, whose ``indices`` are a tuple if a batch sampler has drawn them.

    A digest does not depend on the batch in which its sample is padded. Tensors on a device are only counted.
    """
    try:
        size, digests = _rows(parts_of(batch))
    except Exception:  # a batch may be anything
        size, digests = 0, ()
    if type(indices) is not tuple:
        return Samples(size, () if indices is None else (_number(indices),), digests)
    is_told_apart = len(indices) <= MAX_SAMPLES
    numbers = tuple(map(_number, indices)) if is_told_apart else ()
    return Samples(len(indices), numbers, digests if size == len(indices) else ())


def _rows(parts: dict[str, Any]) -> tuple[int, tuple[int, ...]]:
    """Return the most common length of a batch's parts, and a digest of each row of those."""
    parts = {path: part for path, part in parts.items() if getattr(part, "ndim", 1)}
    lengths = Counter(len(part) for part in parts.values() if type(part) not in (str, bytes))
    size = max(lengths, key=lengths.__getitem__, default=0)
    mask = next((parts[path] for path in parts if path.endswith("['attention_mask']")), None)
    sums, is_known = np.zeros(size, np.uint64), False
    for part in parts.values() if size <= MAX_SAMPLES else ():
        if len(part) == size and (words := _words_of(part, mask)) is not None:
            mixed = words * _ODD
            mixed ^= mixed >> np.uint64(29)
            sums, is_known = sums * _ODD + (mixed * _ODD).sum(1, dtype=np.uint64), True
    return size, tuple(sums.tolist()) if is_known else ()


def _words_of(part: Any, mask: Any) -> Any:
    """Return some words of each row, with zeros for its padding, or None if the part is on a device."""
    if isinstance(part, list | tuple):
        return np.array([[_number(value)] for value in part], np.int64).view(np.uint64)
    tensor = part if isinstance(part, Tensor) else torch.as_tensor(np.ascontiguousarray(part))
    if not tensor.is_cpu or tensor.element_size() not in _WORDS:
        return None
    is_tokens = tensor.ndim == 2 and tensor.dtype in (torch.int32, torch.int64)
    rows = tensor.reshape(len(tensor), -1)
    stride = -(-rows.shape[1] // (MAX_TOKENS if is_tokens else MAX_ELEMENTS))
    words = rows.view(_WORDS[tensor.element_size()]).numpy()[:, :: max(1, stride)].astype(np.int64)
    if is_tokens:
        words[words == IGNORED_LABEL] = 0
        if isinstance(mask, Tensor) and mask.is_cpu and mask.shape == words.shape:
            words *= (mask != 0).numpy()
    return words.view(np.uint64)


def _number(value: object) -> int:
    return value if type(value) is int and abs(value) < 2**63 else zlib.crc32(repr(value).encode())


def _length_of(sized: Any) -> int | None:
    with suppress(Exception):  # the script's sampler may raise anything
        return len(sized)
    return None

"""Export of the models in a kept state as safetensors files, without torch, the script or the state's pickles.

Each blob is verified and then written to its places in the files, so only a few are in memory at a time.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from math import prod
from pathlib import Path
from typing import Final, NamedTuple

import numpy as np

from distroml.common.text.quantities import first_of
from distroml.errors import CorruptCheckpoint, InvalidRequest, NotFound
from distroml.runtime.checkpoint.export import header_of, write_region
from distroml.runtime.checkpoint.format.regions import Region, check_cover
from distroml.runtime.checkpoint.format.shard_file import ITEM_BYTES
from distroml.runtime.checkpoint.kept import weights
from distroml.runtime.checkpoint.kept.folder import DAMAGE, StateFolder
from distroml.runtime.checkpoint.kept.format import State
from distroml.runtime.checkpoint.kept.verifying import read_verified
from distroml.runtime.checkpoint.kept.weights import Entry, Model

MAX_TRIES: Final = 8
"""The number of states that are tried. A directory keeps fewer, but a run may add some meanwhile."""
MAX_NAMED: Final = 4


class Exported(NamedTuple):
    """A model that was written."""

    name: str
    step: int
    path: Path
    left_out: list[str]
    """The keys of its ``state_dict`` that the file lacks."""


def export(place: str, step: int | None, into: Path, tell: Callable[[str], None]) -> list[Exported]:
    """Write each model of the newest undamaged state to a file in the folder ``into``. The trained one comes first.

    Args:
        step: the step that the state must have, if any.
        tell: prints which states are passed over, and in what a file differs from the model's ``state_dict``.

    Raises:
        NotFound: there is no such state, or it has no model.
        InvalidRequest: none of the trained model's weights can be exported.
        StoreError: all states are damaged, or the store has failed.
        OSError: a file cannot be written.
    """
    folder, tried = StateFolder(place), list[State]()
    while len(tried) < MAX_TRIES:
        states = folder.whole_states()  # anew, since a run may have replaced the last one
        wanted = (state for state in states if step in (None, state.name.step))
        if (state := next((state for state in wanted if state not in tried), None)) is None:
            break
        tried.append(state)
        try:
            return _write_all(_Reader(folder, state), state.name.step, into, tell)
        except DAMAGE as error:
            tell(f"The state of step {state.name.step} is damaged: {error.detail}")
    if tried:
        raise CorruptCheckpoint(f"{place} has no undamaged state{'' if step is None else ' of that step'}.")  # fmt: skip
    if steps := ", ".join(str(state.name.step) for state in states):
        raise NotFound(f"{place} has no whole state of step {step}; it has these steps: {steps}.")
    raise NotFound(f"{place} has no whole state; name the --state-dir of a run.")


class _Source(NamedTuple):
    """Where the elements of a region are."""

    rank: int
    digest: bytes
    within: Region | None


class _Joined(NamedTuple):
    """A tensor with the parts of all ranks."""

    dtype: str
    shape: tuple[int, ...]
    sources: dict[Region, _Source]


class _WholeModel:
    """A model's ``state_dict``, joined from the ranks. Of what several ranks have, the first one's counts."""

    def __init__(self, name: str) -> None:
        self.name, self.is_optimized = name, False
        self.tensors: dict[str, _Joined] = {}
        self.left_out: dict[str, str] = {}
        """The keys that cannot be exported, each with the reason."""
        self.disputed: set[str] = set()
        """The parameters for which the ranks have different values. Buffers often differ, and are not listed."""

    @property
    def numel(self) -> int:
        return sum(prod(tensor.shape) for tensor in self.tensors.values())

    def add(self, rank: int, model: Model, digests: Sequence[bytes]) -> None:
        """Add what the next rank has."""
        self.is_optimized |= model.is_optimized
        self.left_out = model.left_out | self.left_out
        for key, entry in model.entries.items():
            if not self._join(key, entry, rank, digests) and entry.is_parameter:
                self.disputed.add(key)

    def complete(self) -> None:
        """Leave out the tensors that the parts do not cover exactly once."""
        for key, tensor in list(self.tensors.items()):
            if _is_covered(key, tensor):
                self.left_out.pop(key, None)
            else:
                del self.tensors[key]
                self.left_out.setdefault(key, "has shards that do not make up a whole tensor")

    def caveats(self) -> list[str]:
        """Say in what the export differs from the model's ``state_dict``."""
        caveats = []
        if reasons := [f"{key} {reason}" for key, reason in self.left_out.items()]:
            caveats.append(f"The export of '{self.name}' is incomplete: {first_of(reasons, MAX_NAMED)}.")  # fmt: skip
        if keys := first_of(sorted(self.disputed), MAX_NAMED):
            caveats.append(f"The ranks have different values for {keys} of '{self.name}'; only the first rank's are exported.")  # fmt: skip
        return caveats

    def _join(self, key: str, entry: Entry, rank: int, digests: Sequence[bytes]) -> bool:
        """Add the parts that are new, and return whether the others equal the known ones."""
        tensor = self.tensors.setdefault(key, _Joined(entry.dtype, entry.shape, {}))
        if (entry.dtype, entry.shape) != (tensor.dtype, tensor.shape):
            return False
        agrees = True
        for part in entry.parts:
            source = _Source(rank, digests[part.source], part.within)
            agrees &= tensor.sources.setdefault(part.region, source).digest == source.digest
        return agrees


class _Target(NamedTuple):
    """The place of a region in an open file."""

    descriptor: int
    offset: int
    item_bytes: int
    region: Region
    within: Region | None


class _Reader:
    """The models of a whole state. It raises one of ``DAMAGE`` if the state is damaged, and else ``StoreError``."""

    def __init__(self, folder: StateFolder, state: State) -> None:
        self._folder, self.step = folder, state.name.step
        self._files = [folder.open(state, rank) for rank in range(state.rank_count)]
        joined: dict[str, _WholeModel] = {}
        for rank, file in enumerate(self._files):
            ((_, outline),) = read_verified(folder, file, {file.header.outline})
            models, digests = weights.decode(outline)
            for model in models:
                joined.setdefault(model.name, _WholeModel(model.name)).add(rank, model, digests)
        for whole in joined.values():
            whole.complete()
        self.models = sorted(joined.values(), key=lambda whole: (not whole.is_optimized, -whole.numel))  # fmt: skip
        """The trained models come first, and the larger ones among equals."""

    def write(self, model: _WholeModel, path: Path) -> None:
        """Create a safetensors file with one of ``models``, or raise ``OSError``."""
        forms = {key: (tensor.dtype, tensor.shape) for key, tensor in model.tensors.items()}
        header, offsets = header_of(forms, {"step": str(self.step), "model": model.name})
        with path.open("wb") as file:
            file.write(header)
            file.flush()
            targets: dict[int, dict[bytes, list[_Target]]] = {}
            for key, tensor in model.tensors.items():
                place = file.fileno(), len(header) + offsets[key], ITEM_BYTES[tensor.dtype]
                for region, (rank, digest, within) in tensor.sources.items():
                    of_rank = targets.setdefault(rank, {})
                    of_rank.setdefault(digest, []).append(_Target(*place, region, within))
            for rank, of_rank in targets.items():
                for digest, blob in read_verified(self._folder, self._files[rank], of_rank.keys()):
                    for target in of_rank[digest]:
                        _copy(blob, target)


def _write_all(
    reader: _Reader, step: int, into: Path, tell: Callable[[str], None]
) -> list[Exported]:
    if not reader.models:
        raise NotFound(f"The state of step {step} has no model.")
    if not (trained := reader.models[0]).tensors:
        advice = "To get the weights, continue the run, and let the script save them."
        raise InvalidRequest(" ".join([*trained.caveats(), advice]))
    exported = []
    for number, model in enumerate(reader.models):
        if model.tensors:
            reader.write(model, path := into / f"{number}.safetensors")
            exported.append(Exported(model.name, step, path, [*model.left_out]))
    for model in reader.models:
        for caveat in model.caveats():
            tell(caveat)
    return exported


def _is_covered(key: str, tensor: _Joined) -> bool:
    if not tensor.sources:
        return 0 in tensor.shape
    try:
        check_cover(key, list(tensor.sources))
    except ValueError:
        return False
    return True


def _copy(blob: memoryview, target: _Target) -> None:
    descriptor, offset, item_bytes, region, within = target
    if within is not None:
        elements = np.frombuffer(blob, f"u{item_bytes}").reshape(within.shape)
        blob = np.ascontiguousarray(elements[within.index]).data.cast("B")
    write_region(descriptor, blob, offset, region, item_bytes)

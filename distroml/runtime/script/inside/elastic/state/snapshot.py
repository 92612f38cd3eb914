"""The memory snapshot of an elastic script, used for rollbacks and transfers, and its file format."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import msgspec
import torch
from blake3 import blake3
from safetensors import SafetensorError, safe_open
from safetensors.torch import save_file
from torch import Tensor

from distroml.common.decoders import decode_json, decode_msgpack
from distroml.common.files import make_directory, replace_durably
from distroml.errors import DistroMLError
from distroml.model.layout.pieces import COMMON
from distroml.runtime.training.state.serialization import from_store, to_store
from distroml.runtime.training.state.train_state import StateBlob
from distroml.runtime.training.state.values.tensor_bytes import tensor_view

FORMAT = "1"
_OWN, _PIECES, _BEGAN = "#own", "#pieces", "#began"

ByRank = dict[str, list[bytes]]
"""Encoded objects by name: one entry for each rank, or a single one where all have the same."""
ByPiece = dict[int, StateBlob]


@dataclass(frozen=True)
class Snapshot:
    """A memory snapshot of a script's state after a step.

    It shares no memory with the script's objects, unless a ``live`` method returned it.
    """

    step: int
    """The number of completed steps."""
    shared: StateBlob
    """The state that is identical on all ranks: modules, optimizers and gradients."""
    own: ByRank
    world_size: int
    pieces: ByPiece = field(default_factory=dict)
    """The shards of a sharded state that this rank holds, by index."""
    began: tuple[int, int] = (0, 0)
    """The generation that last recovered a sharded state, and the step from which it resumed."""

    @property
    def parts(self) -> ByPiece:
        """The replicated state, under the key ``COMMON``, and this rank's shards, by index."""
        return {COMMON: self.shared, **self.pieces}

    def as_blob(self) -> StateBlob:
        """Flatten the snapshot, except for its step, into one blob to send or save."""
        own = bytearray(msgspec.msgpack.encode((self.own, self.world_size)))
        tensors = self.shared.tensors | {_OWN: torch.frombuffer(own, dtype=torch.uint8)}
        for piece, blob in self.pieces.items():
            tensors |= {
                f"{_PIECES}/{piece}/{name}": tensor for name, tensor in blob.tensors.items()
            }
        metadata = {_PIECES: list(self.pieces), _BEGAN: list(self.began)}
        return StateBlob(tensors, self.shared.values | metadata)

    @classmethod
    def of_blob(cls, blob: StateBlob, step: int) -> Snapshot:
        """Rebuild a snapshot from the result of ``as_blob``."""
        tensors, values = dict(blob.tensors), dict(blob.values)
        data = tensor_view(tensors.pop(_OWN))
        own, world_size = decode_msgpack(data, type=tuple[ByRank, int])
        pieces = {piece: StateBlob({}, {}) for piece in values.pop(_PIECES, ())}
        for key in blob.tensors:
            if key.startswith(_PIECES):
                _, piece, name = key.split("/", 2)
                pieces[int(piece)].tensors[name] = tensors.pop(key)
        began = tuple(values.pop(_BEGAN, (0, 0)))
        return cls(step, StateBlob(tensors, values), own, world_size, pieces, began)


def write(snapshot: Snapshot, path: Path, *, durable: bool = True) -> None:
    """Write a memory snapshot to ``path``, replacing the file atomically.

    Args:
        durable: whether to sync to disk. A file for the worker's next process need not survive a host crash.

    Raises:
        DistroMLError: the file cannot be written.
    """
    blob = snapshot.as_blob()
    tensors = {
        # Pieces may share memory, which safetensors refuses.
        name: tensor.to("cpu", copy=name.startswith(_PIECES)).contiguous()
        for name, tensor in blob.tensors.items()
    }
    metadata = {
        "elastic": FORMAT,
        "step": str(snapshot.step),
        "values": msgspec.json.encode(to_store(blob)).decode(),
    }
    draft = path.with_name(f"{path.name}.tmp")
    try:
        make_directory(path.parent)
        save_file(tensors, draft, metadata | {"blake3": _digest(tensors, metadata)})
        if durable:
            replace_durably(draft, path)
        else:
            draft.replace(path)
    except (OSError, SafetensorError) as error:
        raise DistroMLError(
            f"distroml.elastic cannot save its state as {path}: {error}. Free disk space there, or name another file (save_to)."
        ) from None


def step_in(path: Path) -> int:
    """Return the number of completed steps in a state file, or raise ``DistroMLError`` if it is unreadable."""
    with _opened(path) as file:
        return int(file.metadata()["step"])


def read(path: Path) -> Snapshot:
    """Read a memory snapshot from a state file, and verify its checksum.

    Raises:
        DistroMLError: the file is damaged or has a different format.
    """
    with _opened(path) as file:
        metadata, names = file.metadata(), file.keys()
        tensors = {name: file.get_tensor(name).clone() for name in names}
        if metadata["blake3"] != _digest(tensors, metadata):
            raise ValueError("its contents do not match their checksum")
        values = from_store(decode_json(metadata["values"]))
        return Snapshot.of_blob(StateBlob(tensors, values), int(metadata["step"]))


@contextmanager
def _opened(path: Path) -> Iterator[Any]:
    try:
        with safe_open(path, "pt") as file:
            if (file.metadata() or {}).get("elastic") != FORMAT:
                raise ValueError("it is not a state that this version of distroml.elastic writes")
            yield file
    except (OSError, SafetensorError, ValueError, KeyError) as error:
        raise DistroMLError(
            f"The run cannot resume from {path}: {error}. Remove the file to start over, or name another one (save_to)."
        ) from None


def _digest(tensors: dict[str, Tensor], metadata: dict[str, str]) -> str:
    digest = blake3((metadata["step"] + metadata["values"]).encode())
    for name in sorted(tensors):
        digest.update(name.encode())
        if tensors[name].numel():
            digest.update(tensor_view(tensors[name]))
    return digest.hexdigest()

"""Export of a checkpoint as one plain safetensors file, for use without DistroML.

Weights keep their names in the model. With ``everything``, optimizer tensors are added under ``optimizer.``. Each
tensor is written at its final offset as soon as the reader has verified it, which also joins the regions of sharded
tensors.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Mapping
from pathlib import Path

import msgspec

from distroml.errors import Conflict
from distroml.model import Checkpoint
from distroml.runtime.checkpoint.format.manifest import (
    MODEL_PREFIX,
    OPTIMIZER_PREFIX,
    STRATEGY_PREFIX,
    VALUES_PREFIX,
    Manifest,
)
from distroml.runtime.checkpoint.format.regions import Region
from distroml.runtime.checkpoint.format.shard_file import (
    ALIGNMENT,
    ITEM_BYTES,
    LENGTH,
    SHARDED_FORMAT,
    size_of,
)
from distroml.runtime.checkpoint.reader import read_manifest, read_tensors
from distroml.runtime.storage.stores.interface import CheckpointStore


def write_plain(
    store: CheckpointStore,
    checkpoint: Checkpoint,
    target: Path,
    *,
    everything: bool,
    values: bool = False,
    checkpoint_time: Callable[[], None] = lambda: None,
) -> int:
    """Export a checkpoint to ``target`` as one safetensors file, and return its size in bytes.

    Args:
        everything: also export optimizer and strategy tensors, and tensors nested in values.
        values: also export tensors nested in values, and the plain values as JSON in the metadata.
        checkpoint_time: called between writes; it may raise to abort.

    Raises:
        CorruptCheckpoint: bytes are missing or differ from what was committed.
        StoreError: the store cannot be read.
        Conflict: two tensors would have the same name.
        OSError: the file cannot be written.
    """
    manifest = read_manifest(store, checkpoint)
    chosen = plain_names(manifest, everything=everything, values=values)
    wholes = {
        chosen[whole.name]: whole for whole in manifest.whole_tensors() if whole.name in chosen
    }
    metadata = {"job": manifest.job_id, "step": str(manifest.step), "epoch": str(manifest.epoch)}
    if values:
        metadata["values"] = msgspec.json.encode(manifest.values).decode()
    forms = {name: (whole.dtype, whole.shape) for name, whole in wholes.items()}
    header, offsets = header_of(forms, metadata)
    wanted = {
        record.name: (len(header) + offsets[name], region)
        for name, whole in wholes.items()
        for record, region in whole.parts
    }
    with target.open("xb") as file:
        file.write(header)
        file.flush()
        for tensor in read_tensors(store, checkpoint, manifest):
            checkpoint_time()
            if tensor.name not in wanted:
                continue
            offset, region = wanted[tensor.name]
            item_bytes = ITEM_BYTES[tensor.dtype]
            write_region(file.fileno(), tensor.data, offset, region, item_bytes, checkpoint_time)
        return file.seek(0, os.SEEK_END)


def plain_names(manifest: Manifest, *, everything: bool, values: bool = False) -> dict[str, str]:
    """Select the tensors to export, and map their checkpoint names to their names in the exported file.

    ``everything`` and ``values`` are as for ``write_plain``.

    Raises:
        Conflict: two tensors would have the same exported name.
    """
    optional: tuple[str, ...] = (OPTIMIZER_PREFIX,) if values else (OPTIMIZER_PREFIX, VALUES_PREFIX)
    if manifest.format == SHARDED_FORMAT:  # elsewhere such names are the user's
        optional += (STRATEGY_PREFIX,)
    names = {}
    for tensor in manifest.whole_tensors():
        if tensor.name.startswith(MODEL_PREFIX):
            names[tensor.name] = tensor.name.removeprefix(MODEL_PREFIX)
        elif everything or not tensor.name.startswith(optional):
            names[tensor.name] = tensor.name
    if len(set(names.values())) != len(names):
        raise Conflict(
            "The model has a part whose name begins with 'optimizer.', so its tensors and the optimizer's "
            "cannot be in one file; export the model alone."
        )
    return names


def header_of(
    forms: Mapping[str, tuple[str, tuple[int, ...]]], metadata: Mapping[str, str]
) -> tuple[bytes, dict[str, int]]:
    """Return the header of a file with tensors of these dtypes and shapes, and each one's offset from its end.

    Larger element types come first, so that each tensor lies at a multiple of its element size.
    """
    offsets: dict[str, int] = {}
    entries: dict[str, object] = {"__metadata__": {"format": "pt", **metadata}}
    at = 0
    for name in sorted(forms, key=lambda name: (-ITEM_BYTES[forms[name][0]], name)):
        dtype, shape = forms[name]
        end = at + size_of(dtype, shape)
        entries[name] = {"dtype": dtype, "shape": shape, "data_offsets": (at, end)}
        offsets[name], at = at, end
    body = msgspec.json.encode(entries)
    body += b" " * (-len(body) % ALIGNMENT)
    return LENGTH.pack(len(body)) + body, offsets


def write_region(
    descriptor: int,
    data: memoryview,
    offset: int,
    region: Region,
    item_bytes: int,
    checkpoint_time: Callable[[], None] = lambda: None,
) -> None:
    """Write the bytes of a region to their places in the tensor that begins at ``offset`` of a file."""
    for begin, length in region.runs():
        checkpoint_time()
        _write_at(descriptor, data[: length * item_bytes], offset + begin * item_bytes)
        data = data[length * item_bytes :]


def _write_at(descriptor: int, data: memoryview, offset: int) -> None:
    view = data.cast("B") if data.nbytes else data
    while view.nbytes:
        count = os.pwrite(descriptor, view, offset)
        view, offset = view[count:], offset + count

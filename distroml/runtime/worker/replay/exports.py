"""Computes the digest of an exported checkpoint, or converts the export into a regular checkpoint."""

from __future__ import annotations

import hashlib
from pathlib import Path
from typing import Any, BinaryIO, NamedTuple

from blake3 import blake3
from msgspec import UNSET, Struct
from torch import Tensor

from distroml.common.decoders import convert, decode_json
from distroml.model import Checkpoint
from distroml.runtime.checkpoint.commit import record_of
from distroml.runtime.checkpoint.format.manifest import (
    MANIFEST_FILE,
    MODEL_PREFIX,
    OPTIMIZER_PREFIX,
    STRATEGY_PREFIX,
    Manifest,
    ShardRecord,
    checkpoint_directory,
    encode_manifest,
)
from distroml.runtime.checkpoint.format.shard_file import (
    FORMAT,
    LENGTH,
    SHARDED_FORMAT,
    TensorBytes,
    TensorRecord,
    cuts,
)
from distroml.runtime.control.replay_order import Export
from distroml.runtime.control.worker_side.user_code import CODE_VALUE
from distroml.runtime.training.checkpointing.digest import digest_of
from distroml.runtime.training.state.values.tensor_bytes import as_tensor

SHARD = "worker_0.safetensors"


class _TensorEntry(Struct, frozen=True):
    dtype: str
    shape: tuple[int, ...]
    data_offsets: tuple[int, int]


class _Header(NamedTuple):
    data: bytes
    values: dict[str, Any]
    places: dict[str, _TensorEntry]
    """The location of each tensor in the file, by checkpoint name."""


def digest(export: Export) -> str:
    """Return the ``state_digest`` of an exported checkpoint."""
    with open(export.path, "rb") as file:
        header = _header(file, export)

        def tensor_of(name: str) -> Tensor:
            place = header.places[name]
            begin, end = place.data_offsets
            data = memoryview(bytearray(end - begin))
            file.seek(len(header.data) + begin)
            file.readinto(data)
            return as_tensor(TensorBytes(name, place.dtype, place.shape, data))

        return digest_of(header.places, tensor_of)


def as_checkpoint(export: Export, store: Path) -> Checkpoint:
    """Create a checkpoint in ``store`` with ``export`` as its only shard. This is idempotent."""
    with open(export.path, "rb") as file:
        header = _header(file, export)
        tensors = [_record(file, header, name) for name in sorted(header.places)]
    shard = ShardRecord(
        rank=0,
        file=SHARD,
        size_bytes=Path(export.path).stat().st_size,
        header_bytes=len(header.data),
        header_sha256=hashlib.sha256(header.data).hexdigest(),
    )
    is_sharded = export.strategy != "data_parallel" or any(
        name.startswith(STRATEGY_PREFIX) for name in export.names
    )
    manifest = Manifest(
        format=SHARDED_FORMAT if is_sharded else FORMAT,
        job_id=export.job_id,
        run_id=export.run_id,
        generation=1,
        step=export.step,
        epoch=export.cursor.epoch,
        cursor=export.cursor,
        world_size=1,
        strategy=export.strategy,
        backend=export.backend,
        has_optimizer=any(name.startswith(OPTIMIZER_PREFIX) for name in header.places),
        # Drop the record of the code: a job rejects changed code, but a replay only reports it, since users add prints
        # to debug.
        values={name: value for name, value in header.values.items() if name != CODE_VALUE},
        shards=(shard,),
        tensors=tuple(tensors),
        regions={} if is_sharded else UNSET,
    )
    directory = checkpoint_directory(export.job_id, export.run_id, export.step)
    data = encode_manifest(manifest)
    (store / directory).mkdir(parents=True, exist_ok=True)
    (store / directory / MANIFEST_FILE).write_bytes(data)
    if not (store / directory / SHARD).exists():
        (store / directory / SHARD).hardlink_to(export.path)
    return record_of(manifest, directory, MANIFEST_FILE, data)


def _header(file: BinaryIO, export: Export) -> _Header:
    length = file.read(LENGTH.size)
    body = file.read(LENGTH.unpack(length)[0])
    entries = decode_json(body)
    values = decode_json(entries.pop("__metadata__")["values"])
    places = {
        name: convert(entries[name.removeprefix(MODEL_PREFIX)], _TensorEntry)
        for name in export.names
    }
    return _Header(length + body, values, places)


def _record(file: BinaryIO, header: _Header, name: str) -> TensorRecord:
    place = header.places[name]
    first, last = place.data_offsets
    offset = file.seek(len(header.data) + first)
    hashes = [blake3(file.read(end - begin)).hexdigest() for begin, end in cuts(last - first)]
    return TensorRecord(
        name=name,
        dtype=place.dtype,
        shape=place.shape,
        offset=offset,
        length=last - first,
        blake3=tuple(hashes),
        file=SHARD,
    )

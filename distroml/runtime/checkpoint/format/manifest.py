"""Checkpoint paths, the partitioning of tensors across ranks, and the manifest. Does no I/O.

The ranks split the replicated state with ``partition`` and each writes one shard. ``compose`` joins their reports and
file headers into a ``Manifest``. The log stores the hash of the manifest's canonical encoding.

Below a store's root, a run has these files::

    JOB/RUN/checkpoints/ckpt_step_00000200/manifest.json          a ``Manifest``, as JSON
    JOB/RUN/checkpoints/ckpt_step_00000200/worker_0.safetensors   one for each rank; see ``shard_file``
    JOB/RUN/checkpoints/LATEST                                    names the newest manifest, as a hint for imports
    JOB/RUN/checkpoints/ROLLBACKS                                 see ``rollbacks``

A file that is written after a restart may have a name such as ``manifest.g2.json``; see ``file_names``.

``format`` is 3, or 4 if tensors are stored as regions (``whole_tensors``). The regions must cover each tensor exactly
once, and duplicates must be equal. Any other number is reported as unsupported rather than corrupt, so that the
checkpoint is kept. Tensors have the same names under all strategies, except for those below ``STRATEGY_PREFIX``.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

import msgspec
from msgspec import UNSET, Struct, UnsetType

from distroml.common.decoders import JsonDecoder
from distroml.errors import UNDECODABLE, StoreError
from distroml.model import Checkpoint
from distroml.model.reports import DataCursor, ShardFact
from distroml.runtime.checkpoint.format.regions import Region
from distroml.runtime.checkpoint.format.shard_file import (
    FORMAT,
    SHARD_FILE,
    SHARDED_FORMAT,
    Reference,
    Sha256,
    ShardFile,
    ShardHeader,
    Size,
    TensorPlace,
    TensorRecord,
    UnknownFormat,
    check_format,
    check_place,
)
from distroml.runtime.checkpoint.format.whole_tensors import (
    WholeTensor,
    check_regions,
    join_regions,
)

MANIFEST_FILE = "manifest.json"
LATEST_FILE = "LATEST"
MAX_MANIFEST_BYTES = 256 * 1024 * 1024
OPTIMIZER_PREFIX = "optimizer."
MODEL_PREFIX = "model."
STRATEGY_PREFIX = "strategy."
"""Name prefix of tensors that only the strategy which saved them needs, such as error feedback."""
VALUES_PREFIX = "values/"
"""Name prefix of tensors nested inside values, such as a tensor in a user's list."""
METRICS_VALUE = "metrics"
"""The key in ``Manifest.values`` that holds each metric's latest value."""
MEASURED_VALUE = "metrics_measured_at"
"""Key of the step at which each metric was measured, for metrics that apply only to that step's weights."""
LEDGER_VALUE = "ledger"
"""Key of the rolling digest of the sample ids that the steps consumed."""
NOT_FINITE_VALUE = "not_finite_step"
"""Key of the first step whose loss was NaN or infinite, if there was one."""
_SHARD_FILE = re.compile(rf"{SHARD_FILE}\Z")
_REFERENCE = re.compile(rf"ckpt_step_(\d{{8,12}})/{SHARD_FILE}\Z")


class ShardRecord(Struct, frozen=True, kw_only=True):
    """One file of a checkpoint."""

    rank: int
    file: ShardFile
    size_bytes: Size
    header_bytes: Size
    header_sha256: Sha256
    """SHA-256 of the first ``header_bytes`` bytes, which contain the hashes of the rest of the file."""


class ReferredRecord(ShardRecord, frozen=True, kw_only=True):
    """A shard file of an earlier checkpoint that holds tensors which this checkpoint refers to."""

    file: Reference


class Manifest(Struct, frozen=True, kw_only=True):
    """Everything that is needed to restore one checkpoint, and to verify that it is complete."""

    format: int = FORMAT
    job_id: str
    run_id: str
    project: str | UnsetType = UNSET
    """The owning project. Unset if a cluster below level 10 or a standalone script saved the checkpoint."""
    generation: int
    step: int
    epoch: int
    cursor: DataCursor
    world_size: int
    strategy: str
    backend: str
    rng: str = "keyed"
    """Generators are seeded from (seed, step, logical shard) at each step: there is no generator state."""
    has_optimizer: bool
    values: dict[str, Any]
    """The JSON-serializable part of the state: hyperparameters, latest metrics and user values."""
    shards: tuple[ShardRecord, ...]
    referred: tuple[ReferredRecord, ...] = ()
    tensors: tuple[TensorRecord, ...]
    """The stored tensors; each region of a sharded tensor has its own entry."""
    regions: dict[str, Region] | UnsetType = UNSET
    """The region of each stored tensor that is part of a larger one. Only in ``SHARDED_FORMAT``."""

    def whole_tensors(self) -> list[WholeTensor]:
        """Return the state's full tensors, each with the stored regions that it consists of."""
        return join_regions(self.tensors, self.regions or {})

    @property
    def files(self) -> tuple[ShardRecord, ...]:
        """All files that hold the checkpoint's tensors, including those of earlier checkpoints."""
        return (*self.shards, *self.referred)

    @property
    def sample_digest(self) -> str:
        """Rolling digest of the sample ids that the steps so far consumed; empty where none was kept."""
        return str(self.values.get(LEDGER_VALUE, ""))


def checkpoints_directory(job_id: str, run_id: str) -> str:
    """Return the directory of a run's checkpoints, relative to the store's root."""
    return f"{job_id}/{run_id}/checkpoints"


def checkpoint_directory(job_id: str, run_id: str, step: int) -> str:
    """Return the directory of the checkpoint at ``step``, relative to the store's root."""
    return f"{checkpoints_directory(job_id, run_id)}/ckpt_step_{step:08d}"


def file_names(plain: str, generation: int, *, scattered: bool) -> tuple[str, ...]:
    """Return the candidate names for a file that ``generation`` writes.

    The caller uses the first name that is free or already has identical contents.

    Args:
        plain: the default name, such as ``manifest.json``.
        scattered: whether the store is a separate directory on each node. A writer then cannot check whether a name is
            taken, so only the first generation uses the default name.
    """
    stem, _, suffix = plain.partition(".")
    with_generation = f"{stem}.g{generation}.{suffix}"
    if scattered:
        return (plain if generation == 1 else with_generation,)
    return (plain, with_generation)


def partition(sizes: Mapping[str, int], world_size: int) -> list[list[str]]:
    """Assign whole tensors to ranks so that each rank gets about the same number of bytes.

    Tensors go largest first to the least loaded rank (Graham, 1969), so the largest share is at most one tensor above
    the mean. The result is deterministic, and the names in each share are sorted.
    """
    loads = [0] * world_size
    shares: list[list[str]] = [[] for _ in range(world_size)]
    for name in sorted(sizes, key=lambda name: (-sizes[name], name)):
        rank = min(range(world_size), key=lambda rank: (loads[rank], len(shares[rank]), rank))
        loads[rank] += sizes[name]
        shares[rank].append(name)
    return [sorted(share) for share in shares]


def path_of(directory: str, file: str) -> str:
    """Return the store path of a file of the checkpoint in ``directory``, or of an earlier one it refers to."""
    if "/" in file:
        return f"{directory.rpartition('/')[0]}/{file}"
    return f"{directory}/{file}"


def referred_directories(directory: str, files: Iterable[str]) -> tuple[str, ...]:
    """Return the sorted directories of the earlier checkpoints that ``files`` refer to."""
    paths = {path_of(directory, file).rpartition("/")[0] for file in files if "/" in file}
    return tuple(sorted(paths))


def base_for(
    job_id: str, run_id: str, step: int, checkpoint: Checkpoint, manifest: Manifest
) -> dict[str, TensorRecord]:
    """Return references to the tensors of ``checkpoint`` that a delta checkpoint at ``step`` may reuse."""
    parent, _, directory = checkpoint.directory.rpartition("/")
    if parent != checkpoints_directory(job_id, run_id) or manifest.step >= step:
        return {}
    return {
        tensor.name: tensor
        if "/" in tensor.file
        else msgspec.structs.replace(tensor, file=f"{directory}/{tensor.file}")
        for tensor in manifest.tensors
        if tensor.codec == "none" or tensor.content_blake3
    }


def compose(
    generation: int,
    facts: Sequence[ShardFact],
    headers: Mapping[str, ShardHeader],
    referred: Mapping[str, ShardHeader] | None = None,
    project: str | UnsetType = UNSET,
) -> Manifest:
    """Validate the reported shards of one step and combine them into a manifest.

    Args:
        facts: the shard that each rank reported, in any order.
        headers: the header of each reported shard, by file name.
        referred: the header of each file of earlier checkpoints that the shards refer to.

    Raises:
        ValueError: the shards are not the complete set of one step of one run, or refer to missing tensors.
    """
    shards = sorted(facts, key=lambda fact: fact.rank)
    if not shards:
        raise ValueError("there are no shards")
    first = headers[shards[0].file].note
    ranks = [fact.rank for fact in shards]
    if ranks != list(range(first.world_size)):
        raise ValueError(f"ranks 0 to {first.world_size - 1} are needed, there are {ranks}")
    for fact in shards:
        _check_shard(fact, headers[fact.file], first)
    tensors, regions = _contents({fact.file: headers[fact.file] for fact in shards})
    used = sorted({record.file for record in tensors.values() if "/" in record.file})
    referred_tensors = {
        file: {place.name: place for place in header.tensors}
        for file, header in (referred or {}).items()
    }
    for record in tensors.values():
        if "/" in record.file:
            place = referred_tensors.get(record.file, {}).get(record.name)
            _check_reference(record, first, (referred or {}).get(record.file), place)
    return Manifest(
        format=FORMAT if regions is UNSET else SHARDED_FORMAT,
        job_id=first.job_id,
        run_id=first.run_id,
        project=project,
        generation=generation,
        step=first.step,
        epoch=first.cursor.epoch,
        cursor=first.cursor,
        world_size=first.world_size,
        strategy=first.strategy,
        backend=first.backend,
        has_optimizer=any(name.startswith(OPTIMIZER_PREFIX) for name in tensors),
        values=first.values or {},
        shards=tuple(
            ShardRecord(
                rank=fact.rank,
                file=fact.file,
                size_bytes=fact.size_bytes,
                header_bytes=headers[fact.file].header_bytes,
                header_sha256=fact.sha256,
            )
            for fact in shards
        ),
        referred=tuple(
            ReferredRecord(
                rank=header.note.rank,
                file=file,
                size_bytes=header.file_bytes,
                header_bytes=header.header_bytes,
                header_sha256=header.sha256,
            )
            for file, header in ((file, (referred or {})[file]) for file in used)
        ),
        tensors=tuple(tensors[name] for name in sorted(tensors)),
        regions=regions,
    )


def _contents(
    headers: Mapping[str, ShardHeader],
) -> tuple[dict[str, TensorRecord], dict[str, Region] | UnsetType]:
    """Collect the stored tensors and regions of all shards. Among identical duplicates, the first is used."""
    sharded = [header.note for header in headers.values() if header.note.format == SHARDED_FORMAT]
    tensors: dict[str, TensorRecord] = {}
    for file, header in headers.items():
        own = [_record(place, file) for place in header.tensors]
        for record in (*own, *header.note.references):
            first = tensors.setdefault(record.name, record)
            if first is not record and not sharded:
                raise ValueError(f"tensor '{record.name}' is in two shards")
            if first.content != record.content:
                raise ValueError(f"tensor '{record.name}' differs between {first.file} and {file}")
    regions = {name: region for note in sharded for name, region in (note.regions or {}).items()}
    check_regions(list(tensors.values()), regions)
    return tensors, regions if sharded else UNSET


def _record(place: TensorPlace, file: str) -> TensorRecord:
    return TensorRecord(**msgspec.structs.asdict(place), file=file)


def _check_shard(fact: ShardFact, header: ShardHeader, first: Any) -> None:
    note = header.note
    same = ("job_id", "run_id", "step", "cursor", "world_size", "strategy", "backend")
    for field in same:
        if getattr(note, field) != getattr(first, field):
            raise ValueError(
                f"{fact.file} has {field} {getattr(note, field)!r}, "
                f"rank 0's shard has {getattr(first, field)!r}"
            )
    if (note.rank, note.step) != (fact.rank, fact.step):
        raise ValueError(
            f"{fact.file} is of rank {note.rank}, step {note.step}; "
            f"it was reported as rank {fact.rank}, step {fact.step}"
        )
    if header.file_bytes != fact.size_bytes:
        raise ValueError(
            f"{fact.file} should have {header.file_bytes} bytes by its header, "
            f"{fact.size_bytes} were reported"
        )
    if header.sha256 != fact.sha256:
        raise ValueError(
            f"{fact.file} has a header of SHA-256 {header.sha256}, {fact.sha256} was reported"
        )
    if not _SHARD_FILE.match(fact.file):
        raise ValueError(f"'{fact.file}' is not the name of a shard")


def _check_reference(
    record: TensorRecord, first: Any, header: ShardHeader | None, target: TensorPlace | None
) -> None:
    """Check that a shard's reference exactly matches a tensor in an earlier checkpoint of
    the run."""
    what = f"tensor '{record.name}' refers to {record.file}"
    step = _step_referred_to(record.file, first.step)
    if header is None:
        raise ValueError(f"{what}, which was not found")
    note = header.note
    if (note.job_id, note.run_id, note.step) != (first.job_id, first.run_id, step):
        raise ValueError(f"{what}, which is of run {note.run_id}, step {note.step}")
    if target is None or _record(target, record.file) != record:
        raise ValueError(f"{what}, which does not have it there")


def _step_referred_to(file: str, step: int) -> int:
    """Return the step of the checkpoint that the reference ``file`` points to; it must precede ``step``."""
    match = _REFERENCE.match(file)
    if match is None:
        raise ValueError(f"'{file}' is not a file of an earlier checkpoint of the run")
    if int(match[1]) >= step:
        raise ValueError(f"it refers to {file}, which is not earlier than step {step}")
    return int(match[1])


def encode_manifest(manifest: Manifest) -> bytes:
    """Serialize a manifest as canonical JSON, so that equal manifests have identical bytes."""
    return msgspec.json.format(msgspec.json.encode(manifest, order="sorted"), indent=1) + b"\n"


_decoder = JsonDecoder(Manifest)
"""The manifest decoder, created at import for thread safety (see ``shard_file``)."""


def decode_manifest(data: bytes) -> Manifest:
    """Parse a manifest and check that it is internally consistent.

    Afterwards a reader may safely allocate memory for the tensors: they do not overlap, fit the stated file sizes, and
    lie in files of the same run, and the regions of each sharded tensor cover it exactly.

    Raises:
        UnknownFormat: the manifest has a format version that this release cannot read.
        ValueError: the manifest is too large, malformed or inconsistent.
    """
    if len(data) > MAX_MANIFEST_BYTES:
        raise ValueError(f"it has {len(data)} bytes, the limit is {MAX_MANIFEST_BYTES}")
    try:
        check_format(data, {FORMAT, SHARDED_FORMAT}, "format")
        manifest = _decoder.decode(data)
    except UnknownFormat:
        raise
    except UNDECODABLE as error:
        raise ValueError(f"it cannot be decoded: {error}") from None
    files = {file.file: file for file in manifest.files}
    if len(files) != len(manifest.files):
        raise ValueError("it names a shard file twice")
    for record in manifest.referred:
        _step_referred_to(record.file, manifest.step)
    seen: set[str] = set()
    for tensor in manifest.tensors:
        if tensor.name in seen:
            raise ValueError(f"it names tensor '{tensor.name}' twice")
        seen.add(tensor.name)
        check_place(tensor)
    _check_layout(manifest.tensors, files)
    if (manifest.regions is UNSET) == (manifest.format == SHARDED_FORMAT):
        raise ValueError(f"regions are listed in format {SHARDED_FORMAT}, and only there")
    check_regions(manifest.tensors, manifest.regions or {})
    return manifest


def of_another_version(path: str, error: UnknownFormat, **extra: Any) -> StoreError:
    """Return the error for a file in a format that this version cannot read.

    It is not a CorruptCheckpoint, because it must not cause a fallback to an older checkpoint.
    """
    return StoreError(
        f"{path} is of another version of DistroML ({error}). Nothing is wrong with it: "
        "start the version that wrote it.",
        path=path,
        **extra,
    )


def _check_layout(tensors: Iterable[TensorRecord], files: Mapping[str, ShardRecord]) -> None:
    """Check that each tensor lies within its file's data and overlaps no other."""
    ends: dict[str, int] = {}
    for tensor in sorted(tensors, key=lambda tensor: (tensor.file, tensor.offset, tensor.length)):
        file = files.get(tensor.file)
        if file is None or tensor.offset < file.header_bytes:
            raise ValueError(f"tensor '{tensor.name}' lies outside of its file")
        if tensor.offset < ends.get(tensor.file, 0):
            raise ValueError(f"tensor '{tensor.name}' overlaps another one in {tensor.file}")
        ends[tensor.file] = tensor.offset + tensor.length
        if ends[tensor.file] > file.size_bytes:
            raise ValueError(f"tensor '{tensor.name}' lies outside of its file")

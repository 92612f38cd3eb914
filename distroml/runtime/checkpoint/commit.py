"""The coordinator's side of a checkpoint: writing the manifest once all shards are durable.

Functions that take a store block, so call them in a thread. Writing the manifest does not commit the checkpoint; the
``CommitCheckpoint`` log entry that carries the returned record does.
"""

from __future__ import annotations

import hashlib
import math
from collections.abc import Callable, Sequence
from functools import partial

import msgspec
from msgspec import UNSET

from distroml.errors import CorruptCheckpoint, StoreError
from distroml.model import Checkpoint
from distroml.model.reports import ShardFact
from distroml.runtime.checkpoint.format.manifest import (
    LATEST_FILE,
    MANIFEST_FILE,
    MAX_MANIFEST_BYTES,
    MEASURED_VALUE,
    METRICS_VALUE,
    NOT_FINITE_VALUE,
    Manifest,
    checkpoint_directory,
    compose,
    decode_manifest,
    encode_manifest,
    file_names,
    of_another_version,
    path_of,
    referred_directories,
)
from distroml.runtime.checkpoint.format.shard_check import header_of
from distroml.runtime.checkpoint.format.shard_file import ShardHeader, UnknownFormat
from distroml.runtime.storage.concurrently import for_each
from distroml.runtime.storage.stores.interface import CheckpointStore, MissingFile
from distroml.runtime.storage.stores.opening import LOCAL


class UnfitShards(StoreError):
    """The shards cannot form a checkpoint, and retrying will not help."""


def write_manifest(
    store: CheckpointStore,
    *,
    job_id: str,
    run_id: str,
    generation: int,
    shards: Sequence[ShardFact],
    committed_at: float,
    best_metric: str = "",
    store_name: str = LOCAL,
    scattered: bool = False,
    project: str = "",
) -> Checkpoint:
    """Durably write the manifest of ``shards``, and return the checkpoint record for the log to commit.

    The call is idempotent, even across leaders, because the same shards produce the same bytes. If a failed generation
    left a different manifest for this step, the new file's name includes its generation.

    Args:
        shards: the durable shards of one step, one per rank of the generation.
        committed_at: the commit time to put in the record, in Unix seconds.
        best_metric: the metric whose value at this step is recorded, if the state has it.
        store_name: the store's name or URL, as written in specs.
        scattered: whether the store is a separate directory on each node; see ``file_names``.
        project: the job's project, or "" to omit it from the manifest.

    Raises:
        UnfitShards: the shards are incomplete or inconsistent.
        StoreError: the store failed.
    """
    if not shards:
        raise UnfitShards("A checkpoint without shards cannot be committed.")
    directory = checkpoint_directory(job_id, run_id, shards[0].step)
    headers = _by_file(partial(_read_shard, store, directory), [fact.file for fact in shards])
    used = {record.file for header in headers.values() for record in header.note.references}
    try:
        referred = _by_file(partial(_read_referred, store, directory), sorted(used))
        manifest = compose(generation, shards, headers, referred, project or UNSET)
    except ValueError as error:
        raise UnfitShards(f"The shards in {directory} do not fit together: {error}.") from None
    if (manifest.job_id, manifest.run_id) != (job_id, run_id):
        raise UnfitShards(f"The shards in {directory} belong to run {manifest.run_id}.")
    data = encode_manifest(manifest)
    if len(data) > MAX_MANIFEST_BYTES:  # nobody could restore it
        raise UnfitShards(
            f"The manifest of the {len(manifest.tensors)} tensors and regions in {directory} would have {len(data)} "
            f"bytes, the limit is {MAX_MANIFEST_BYTES}; cut the model into fewer pieces."
        )
    try:
        file = _put(store, directory, generation, data, scattered=scattered)
    except UnfitShards:
        if not project:
            raise
        # An attempt before the cluster's level was raised may have written it without the project.
        data = encode_manifest(msgspec.structs.replace(manifest, project=UNSET))
        file = _put(store, directory, generation, data, scattered=scattered)
    finite = {shard.finite for shard in shards}
    return msgspec.structs.replace(
        record_of(manifest, directory, file, data, metric=best_metric),
        committed_at=committed_at,
        store=store_name,
        save_request=max(shard.save_request for shard in shards),
        finite=False if False in finite else None if None in finite else True,
        audited=all(shard.audited for shard in shards),
    )


def recover(
    store: CheckpointStore, directory: str, manifest_file: str = MANIFEST_FILE
) -> Checkpoint:
    """Rebuild a checkpoint's record from its directory, without the replicated log.

    There is no committed hash of the manifest, so the manifest is checked against the shard
    headers, whose hashes it holds. Only its generation and project cannot be checked, since headers omit them.

    Raises:
        CorruptCheckpoint: the manifest does not match the files; the message shows where they differ.
        StoreError: the store failed, or another version wrote the files.
    """
    path = f"{directory}/{manifest_file}"
    try:
        data = store.read(path)
        claimed = decode_manifest(data)
        facts = [
            ShardFact(
                step=claimed.step,
                cursor=claimed.cursor,
                rank=shard.rank,
                file=shard.file,
                size_bytes=shard.size_bytes,
                sha256=shard.header_sha256,
            )
            for shard in claimed.shards
        ]
        headers = _by_file(
            lambda file: header_of(store, f"{directory}/{file}"), [fact.file for fact in facts]
        )
        referred = _by_file(
            partial(_read_referred, store, directory), [record.file for record in claimed.referred]
        )
        rebuilt = encode_manifest(
            compose(claimed.generation, facts, headers, referred, claimed.project)
        )
        if rebuilt != data:
            raise ValueError("its tensors or values differ from those of its shards")
    except MissingFile as error:
        raise CorruptCheckpoint(f"{path} is not usable: {error.detail}", path=path) from None
    except UnknownFormat as error:
        raise of_another_version(path, error) from None
    except ValueError as error:
        raise CorruptCheckpoint(f"{path} is not usable: {error}.", path=path) from None
    return record_of(claimed, directory, manifest_file, data)


def metric_of(manifest: Manifest, name: str) -> float | None:
    """Return the latest value of a metric in the saved state.

    Returns None if the metric is missing, is not a finite number, or was measured at another step.
    """
    measured_at = manifest.values.get(MEASURED_VALUE)
    if isinstance(measured_at, dict) and measured_at.get(name, manifest.step) != manifest.step:
        return None
    metrics = manifest.values.get(METRICS_VALUE)
    value = metrics.get(name) if isinstance(metrics, dict) else None
    if isinstance(value, bool) or not isinstance(value, int | float):
        return None
    return float(value) if math.isfinite(value) else None


def publish_latest(store: CheckpointStore, checkpoint: Checkpoint) -> None:
    """Point the run's ``LATEST`` file at a committed checkpoint.

    The file is meant for people, and for imports after the log is lost.

    Raises:
        StoreError: the store failed.
    """
    parent = checkpoint.directory.rpartition("/")[0]
    record = {
        "step": checkpoint.step,
        "directory": checkpoint.directory.rpartition("/")[2],
        "manifest": checkpoint.manifest,
        "manifest_sha256": checkpoint.manifest_sha256,
    }
    store.put_latest(f"{parent}/{LATEST_FILE}", msgspec.json.encode(record) + b"\n")


def read_header(store: CheckpointStore, path: str) -> ShardHeader:
    """Read and validate the header of the shard at ``path``.

    Raises:
        StoreError: the store failed, or the file is not a valid shard.
    """
    try:
        return header_of(store, path)
    except ValueError as error:
        raise StoreError(f"{path} is not a usable shard: {error}.", path=path) from None


def _by_file(read: Callable[[str], ShardHeader], files: Sequence[str]) -> dict[str, ShardHeader]:
    return dict(zip(files, for_each(read, files), strict=True))


def _read_shard(store: CheckpointStore, directory: str, file: str) -> ShardHeader:
    return read_header(store, f"{directory}/{file}")


def _read_referred(store: CheckpointStore, directory: str, file: str) -> ShardHeader:
    path = path_of(directory, file)
    header = read_header(store, path)
    size_bytes = store.size(path)
    if size_bytes != header.file_bytes:
        raise ValueError(f"{file} has {size_bytes} bytes instead of {header.file_bytes}")
    return header


def record_of(
    manifest: Manifest, directory: str, file: str, data: bytes, *, metric: str = ""
) -> Checkpoint:
    """Build a checkpoint record from its manifest. The caller sets the commit time and the store.

    Args:
        file: the manifest's name in ``directory``.
        data: the manifest, encoded.
        metric: the metric by which checkpoints of the run are compared.
    """
    step = manifest.values.get(NOT_FINITE_VALUE)
    return Checkpoint(
        step=manifest.step,
        epoch=manifest.epoch,
        generation=manifest.generation,
        directory=directory,
        manifest=file,
        manifest_sha256=hashlib.sha256(data).hexdigest(),
        size_bytes=len(data) + sum(shard.size_bytes for shard in manifest.shards),
        shards=len(manifest.shards),
        committed_at=0.0,
        metric=metric_of(manifest, metric),
        not_finite_step=step if type(step) is int and 0 < step <= manifest.step else None,
        refers_to=referred_directories(directory, (record.file for record in manifest.referred)),
    )


def _put(
    store: CheckpointStore, directory: str, generation: int, data: bytes, *, scattered: bool
) -> str:
    """Store the manifest under the first name that is free or has identical contents; return that name."""
    digest = hashlib.sha256(data).hexdigest()
    for file in file_names(MANIFEST_FILE, generation, scattered=scattered):
        if store.put_if_absent(f"{directory}/{file}", [data]).sha256 == digest:
            return file
    raise UnfitShards(f"{directory}/{file} exists with different contents.")

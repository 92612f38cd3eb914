"""API representations of checkpoints, built from their replicated records and manifests."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Mapping
from typing import Annotated

from msgspec import UNSET, Meta, Struct, UnsetType, structs

from distroml.http.services import Series
from distroml.http.views.jobs import Timestamp, VerifiedStep, not_finite, timestamp
from distroml.model import Checkpoint, Job, JobStatus
from distroml.model.reports import DataCursor
from distroml.runtime.checkpoint.format.data_position import DataPosition, position_in
from distroml.runtime.checkpoint.format.manifest import Manifest
from distroml.runtime.checkpoint.format.regions import Region


class CheckpointView(Struct, frozen=True, kw_only=True):
    """A committed checkpoint."""

    step: int
    epoch: int
    generation: int
    status: str
    reason: str
    committed_at: Timestamp
    directory: str
    manifest: str
    manifest_sha256: str
    size_bytes: int
    shards: int
    store: Annotated[str, Meta(description="as in the spec's checkpointing.store")] = "local"
    refers_to: Annotated[
        list[str],
        Meta(description="directories of earlier checkpoints in whose files some tensors are"),
    ] = []
    metric: Annotated[
        float | None, Meta(description="value of the spec's checkpointing.best_metric")
    ] = None
    metric_not_finite: Annotated[
        str | None,
        Meta(description="NaN, Infinity or -Infinity, where metric is null because it was that"),
    ] = None
    save_request: Annotated[
        int, Meta(description="the newest request for a checkpoint that this one satisfies")
    ] = 0
    finite: Annotated[
        bool | None,
        Meta(description="false: NaN or infinity in weights, optimizer or loss; null: not known"),
    ] = None


class CheckpointList(Struct, frozen=True, kw_only=True):
    """A job's retained checkpoints, oldest first, and the status of its requested saves."""

    job_id: str
    checkpoints: list[CheckpointView]
    save_request: Annotated[int, Meta(description="how often a checkpoint was asked for")] = 0
    saved_request: Annotated[
        int, Meta(description="the newest of these requests that a committed checkpoint satisfied")
    ] = 0
    verified_step: VerifiedStep = None
    best_step: Annotated[
        int | None, Meta(description="of the checkpoint that is kept as the best; null: none is")
    ] = None
    best_by: Annotated[
        str, Meta(description="what makes a checkpoint the best, such as 'lowest eval_loss'")
    ] = ""
    export_best: Annotated[bool, Meta(description="as in the spec's checkpointing.export_best")] = (
        False
    )


class SaveRequestView(Struct, frozen=True, kw_only=True):
    """An accepted request to save a checkpoint, with the number by which to track it."""

    job_id: str
    save_request: Annotated[
        int, Meta(description="it is committed once saved_request of the list is as much")
    ]
    saved_request: int
    step: Annotated[int, Meta(description="steps completed, as this node knew")]
    status: JobStatus


class ShardView(Struct, frozen=True, kw_only=True):
    """One file of a checkpoint."""

    rank: int
    file: str
    size_bytes: int
    header_sha256: Annotated[
        str, Meta(description="of its header, which has the hashes of the rest")
    ]


class TensorView(Struct, frozen=True, kw_only=True):
    """One tensor, or a region of one, and where its bytes are."""

    name: str
    dtype: str
    shape: list[int]
    file: Annotated[
        str, Meta(description="in the checkpoint's directory, or DIRECTORY/FILE of an earlier one")
    ]
    offset: int
    length: int
    codec: Annotated[str, Meta(description="none or zstd")]
    blake3: Annotated[list[str], Meta(description="of each piece of 16 MiB, as stored")]
    region: Annotated[Region, Meta(description="only of a part of a larger tensor")] | UnsetType = (
        UNSET
    )


class CheckpointDetail(CheckpointView, frozen=True, kw_only=True):
    """A committed checkpoint with the files, tensors and data position from its manifest."""

    job_id: str
    run_id: str
    world_size: Annotated[int, Meta(description="ranks that wrote it")]
    strategy: str
    backend: str
    cursor: Annotated[DataCursor, Meta(description="the next batch of the data")]
    has_optimizer: bool
    sample_digest: Annotated[
        str, Meta(description="rolling SHA-256 over the sample ids that each step so far consumed")
    ]
    files: list[ShardView]
    tensors: list[TensorView]
    data: Annotated[
        DataPosition | None,
        Meta(description="where it stands in registered datasets; null: the job read none"),
    ] = None


class FileView(Struct, frozen=True, kw_only=True):
    """The verification result for one file of a checkpoint."""

    path: str
    size_bytes: int
    problem: Annotated[str, Meta(description="empty: every byte is as committed")]


class VerificationView(Struct, frozen=True, kw_only=True):
    """The result of verifying every byte of a checkpoint."""

    job_id: str
    step: int
    ok: bool
    files: list[FileView]


class ImportedJobView(Struct, frozen=True, kw_only=True):
    """The result of importing the checkpoints of one run."""

    job_id: str
    run_id: str
    steps: Annotated[list[int], Meta(description="of the checkpoints that are known now")]
    problem: Annotated[str, Meta(description="why not all are; empty: they are")]


class UnusableView(Struct, frozen=True, kw_only=True):
    """A directory that looks like a checkpoint but could not be imported."""

    directory: str
    reason: str


class ImportView(Struct, frozen=True, kw_only=True):
    """The result of importing the checkpoints in a store."""

    store: str
    jobs: list[ImportedJobView]
    unusable: list[UnusableView]
    projects: Annotated[dict[str, str], Meta(description="by job: the project that has it now")]
    assumed: Annotated[list[str], Meta(description="the jobs of which the store names no project")]


def diverged_metrics(job: Job, series: Series) -> dict[int, str]:
    """Return the non-finite metric values of a job's checkpoints, by step. The log does not record those.

    Args:
        series: the job's ``checkpointing.best_metric``, from its history.
    """
    known = not_finite({str(index): value for index, value in enumerate(series.values)})
    missing = [checkpoint.step for checkpoint in job.checkpoints if checkpoint.metric is None]
    newest = {step: bisect_right(series.steps, step) - 1 for step in missing}
    return {step: known[str(index)] for step, index in newest.items() if str(index) in known}


def checkpoint_view(checkpoint: Checkpoint, diverged: Mapping[int, str]) -> CheckpointView:
    """Build the API representation of a checkpoint. ``diverged`` is the result of ``diverged_metrics``."""
    return CheckpointView(
        step=checkpoint.step,
        epoch=checkpoint.epoch,
        generation=checkpoint.generation,
        status=checkpoint.status.value,
        reason=checkpoint.reason,
        committed_at=timestamp(checkpoint.committed_at),
        directory=checkpoint.directory,
        manifest=checkpoint.manifest,
        manifest_sha256=checkpoint.manifest_sha256,
        size_bytes=checkpoint.size_bytes,
        shards=checkpoint.shards,
        store=checkpoint.store,
        refers_to=list(checkpoint.refers_to),
        metric=checkpoint.metric,
        metric_not_finite=diverged.get(checkpoint.step),
        save_request=checkpoint.save_request,
        finite=checkpoint.finite,
    )


def checkpoint_detail(
    job: Job, checkpoint: Checkpoint, manifest: Manifest, diverged: Mapping[int, str]
) -> CheckpointDetail:
    """Build the API representation of a checkpoint, including the files and tensors of its manifest."""
    return CheckpointDetail(
        **structs.asdict(checkpoint_view(checkpoint, diverged)),
        job_id=job.job_id,
        run_id=job.run_id,
        world_size=manifest.world_size,
        strategy=manifest.strategy,
        backend=manifest.backend,
        cursor=manifest.cursor,
        data=position_in(manifest.values),
        has_optimizer=manifest.has_optimizer,
        sample_digest=manifest.sample_digest,
        files=[
            ShardView(
                rank=shard.rank,
                file=shard.file,
                size_bytes=shard.size_bytes,
                header_sha256=shard.header_sha256,
            )
            for shard in manifest.shards
        ],
        tensors=[
            TensorView(
                name=tensor.name,
                dtype=tensor.dtype,
                shape=list(tensor.shape),
                file=tensor.file,
                offset=tensor.offset,
                length=tensor.length,
                codec=tensor.codec,
                blake3=list(tensor.blake3),
                region=(manifest.regions or {}).get(tensor.name, UNSET),
            )
            for tensor in manifest.tensors
        ],
    )

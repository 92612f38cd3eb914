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
    store: Annotated[
        str, Meta(description="checkpoint store, in the format of checkpointing.store")
    ] = "local"
    refers_to: Annotated[
        list[str],
        Meta(description="directories of earlier checkpoints that hold some of the tensors"),
    ] = []
    metric: Annotated[
        float | None, Meta(description="value of the spec's checkpointing.best_metric")
    ] = None
    metric_not_finite: Annotated[
        str | None,
        Meta(description="NaN, Infinity or -Infinity, if metric is null because it is not finite"),
    ] = None
    save_request: Annotated[
        int, Meta(description="the newest request for a checkpoint that this one satisfies")
    ] = 0
    finite: Annotated[
        bool | None,
        Meta(
            description="false if weights, optimizer state or loss contain NaN or infinity; null if unknown"
        ),
    ] = None


class CheckpointList(Struct, frozen=True, kw_only=True):
    """A job's retained checkpoints, oldest first, and the status of its requested saves."""

    job_id: str
    checkpoints: list[CheckpointView]
    save_request: Annotated[int, Meta(description="number of checkpoint requests so far")] = 0
    saved_request: Annotated[
        int, Meta(description="the newest request that a committed checkpoint satisfied")
    ] = 0
    verified_step: VerifiedStep = None
    best_step: Annotated[
        int | None, Meta(description="step of the best checkpoint; null if none is retained")
    ] = None
    best_by: Annotated[
        str, Meta(description="criterion for the best checkpoint, such as 'lowest eval_loss'")
    ] = ""
    export_best: Annotated[
        bool, Meta(description="value of the spec's checkpointing.export_best")
    ] = False


class SaveRequestView(Struct, frozen=True, kw_only=True):
    """An accepted request to save a checkpoint, with the number by which to track it."""

    job_id: str
    save_request: Annotated[
        int,
        Meta(
            description="request number; the checkpoint is committed once the checkpoint list's saved_request reaches it"
        ),
    ]
    saved_request: int
    step: Annotated[int, Meta(description="steps completed, as known to the responding node")]
    status: JobStatus


class ShardView(Struct, frozen=True, kw_only=True):
    """One file of a checkpoint."""

    rank: int
    file: str
    size_bytes: int
    header_sha256: Annotated[
        str,
        Meta(description="SHA-256 of the file's header, which holds the hashes of its contents"),
    ]


class TensorView(Struct, frozen=True, kw_only=True):
    """One tensor, or a region of one, and where its bytes are."""

    name: str
    dtype: str
    shape: list[int]
    file: Annotated[
        str, Meta(description="file name in this checkpoint, or DIRECTORY/FILE in an earlier one")
    ]
    offset: int
    length: int
    codec: Annotated[str, Meta(description="compression: none or zstd")]
    blake3: Annotated[list[str], Meta(description="BLAKE3 hash of each 16 MiB piece, as stored")]
    region: (
        Annotated[Region, Meta(description="position in the full tensor, if this is a slice")]
        | UnsetType
    ) = UNSET


class CheckpointDetail(CheckpointView, frozen=True, kw_only=True):
    """A committed checkpoint with the files, tensors and data position from its manifest."""

    job_id: str
    run_id: str
    world_size: Annotated[int, Meta(description="number of ranks that wrote the checkpoint")]
    strategy: str
    backend: str
    cursor: Annotated[DataCursor, Meta(description="position of the next batch in the data")]
    has_optimizer: bool
    sample_digest: Annotated[
        str, Meta(description="rolling SHA-256 over the sample ids that each step so far consumed")
    ]
    files: list[ShardView]
    tensors: list[TensorView]
    data: Annotated[
        DataPosition | None,
        Meta(description="read position in registered datasets; null if the job read none"),
    ] = None


class FileView(Struct, frozen=True, kw_only=True):
    """The verification result for one file of a checkpoint."""

    path: str
    size_bytes: int
    problem: Annotated[
        str, Meta(description="why verification failed; empty if the file is intact")
    ]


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
    steps: Annotated[
        list[int], Meta(description="steps of the checkpoints that are now registered")
    ]
    problem: Annotated[
        str, Meta(description="why some checkpoints were not imported; empty if all were")
    ]


class UnusableView(Struct, frozen=True, kw_only=True):
    """A directory that looks like a checkpoint but could not be imported."""

    directory: str
    reason: str


class ImportView(Struct, frozen=True, kw_only=True):
    """The result of importing the checkpoints in a store."""

    store: str
    jobs: list[ImportedJobView]
    unusable: list[UnusableView]
    projects: Annotated[dict[str, str], Meta(description="project that each job now belongs to")]
    assumed: Annotated[list[str], Meta(description="jobs that were stored without a project")]


def diverged_metrics(job: Job, series: Series) -> dict[int, str]:
    """Return "NaN", "Infinity" or "-Infinity" for each checkpoint whose metric was not finite, keyed by step.

    The Raft log does not record such values, so they are looked up in the history.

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

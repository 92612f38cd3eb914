"""The input records of a ``distroml replay`` process, from the cluster and from the command line."""

from __future__ import annotations

from typing import Annotated

from msgspec import Meta, Struct

from distroml.model import PlatformUse
from distroml.model.datasets.dataset import DatasetVersion, PinnedDataset
from distroml.model.reports import DataCursor
from distroml.spec import JobSpec


class InitialCheckpoint(Struct, frozen=True, kw_only=True):
    """Another job's checkpoint, from which a run began."""

    job_id: str
    step: int
    weights_only: bool


class ReplayInputs(Struct, frozen=True, kw_only=True):
    """The inputs that determine a job's exact result, besides its spec, code and checkpoints."""

    job_id: str
    run_id: str
    arithmetic: int
    initial: InitialCheckpoint | None
    datasets: Annotated[
        tuple[PinnedDataset, ...],
        Meta(description="dataset versions that the spec's 'dataset' resolved to"),
    ]
    opened: Annotated[
        dict[str, DatasetVersion],
        Meta(description="dataset versions that the job's code opened, except those removed since"),
    ]
    lineage: Annotated[
        tuple[tuple[DatasetVersion, ...], ...],
        Meta(
            description="dataset versions used by the earlier jobs from which this job inherits weights"
        ),
    ]
    skips: Annotated[
        tuple[tuple[int, int], ...],
        Meta(description="ranges of steps (first, last) whose batches the job skipped"),
    ]
    platforms: Annotated[
        tuple[PlatformUse, ...],
        Meta(
            description="platforms that the job ran on, from its result or else its newest checkpoint"
        ),
    ]
    sources: Annotated[
        dict[str, str],
        Meta(description="digests of the job's source modules, from its newest checkpoint"),
    ]


class Export(Struct, frozen=True, kw_only=True):
    """A checkpoint as the API exports it, with all of its tensors and values."""

    job_id: str
    run_id: str
    step: int
    cursor: DataCursor
    strategy: str
    backend: str
    path: str
    names: tuple[str, ...]
    """The names of the checkpoint's unsharded tensors. In the exported file, model tensors have no name prefix."""


class Order(Struct, frozen=True, kw_only=True):
    """The complete instructions for one replay of a job up to ``step``."""

    inputs: ReplayInputs
    spec: JobSpec
    step: int
    from_step: int
    """The number of completed steps in the ``start`` checkpoint."""
    start: Export | None
    """The checkpoint to start from, the job's own or its initial one, or None to start from scratch."""
    compared: tuple[Export, ...]
    """The job's checkpoints within the replayed steps, which are compared with the replay's state."""
    final_digest: str
    """The digest of the job's result, if ``step`` is its last step."""
    losses: dict[int, str]
    """The losses recorded in the job's history, by step, in ``float.hex`` notation."""
    code_dir: str
    indexes: dict[str, str]
    """The file with each dataset's index, by reference."""
    places: dict[str, str]
    """The local paths of datasets that are not at their registered locations, keyed by reference."""

    @property
    def takes_weights_only(self) -> bool:
        is_initial = self.start is not None and self.start.job_id != self.inputs.job_id
        return is_initial and self.inputs.initial is not None and self.inputs.initial.weights_only

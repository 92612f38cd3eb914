"""What the process of ``distroml replay`` starts from: the cluster's part, and the command line's. Pure."""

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
    """What a job's bits depend on beside its specification, its code and its checkpoints."""

    job_id: str
    run_id: str
    arithmetic: int
    initial: InitialCheckpoint | None
    datasets: Annotated[tuple[PinnedDataset, ...], Meta(description="what its 'dataset' meant")]
    opened: Annotated[
        dict[str, DatasetVersion],
        Meta(description="those that its code has asked for, unless they were removed since"),
    ]
    lineage: Annotated[
        tuple[tuple[DatasetVersion, ...], ...],
        Meta(description="what the jobs trained on from which it has its weights"),
    ]
    skips: Annotated[
        tuple[tuple[int, int], ...],
        Meta(description="the first and last of steps whose batches it has left out"),
    ]
    platforms: Annotated[
        tuple[PlatformUse, ...], Meta(description="as of its result or its newest checkpoint")
    ]
    sources: Annotated[
        dict[str, str],
        Meta(description="digests of its modules, as its newest checkpoint has them"),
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
    """Of its whole tensors. The file has the model's without their prefix."""


class Order(Struct, frozen=True, kw_only=True):
    """One replay."""

    inputs: ReplayInputs
    spec: JobSpec
    step: int
    from_step: int
    """Steps that are done in ``start``."""
    start: Export | None
    """The job's own checkpoint or its initial one; None: from scratch."""
    compared: tuple[Export, ...]
    """The job's own checkpoints on the way."""
    final_digest: str
    """Of the job's result, if that is the state after ``step``."""
    losses: dict[int, str]
    """As history has them, in the notation of ``float.hex``."""
    code_dir: str
    indexes: dict[str, str]
    """The file with each dataset's index, by reference."""
    places: dict[str, str]
    """Where the files of datasets are on this machine, by reference, if not where they were registered."""

    @property
    def takes_weights_only(self) -> bool:
        is_initial = self.start is not None and self.start.job_id != self.inputs.job_id
        return is_initial and self.inputs.initial is not None and self.inputs.initial.weights_only

"""Projects: the teams that share a cluster, and how much of it each may use."""

from __future__ import annotations

from typing import Annotated, Final, TypeVar

from msgspec import UNSET, Meta, Struct, UnsetType
from msgspec.structs import asdict, replace

MAX_PROJECTS: Final = 256
MAX_STORES: Final = 16
MAX_VIEWS: Final = 32
"""The maximum number of saved views per project."""
NAME_RULE: Final = (
    "1 to 63 lower-case letters, digits, '-' or '_', with a letter or digit at both ends"
)

ProjectName = Annotated[
    str,
    Meta(max_length=63, pattern=r"^[a-z0-9]([a-z0-9_-]*[a-z0-9])?\Z", description=NAME_RULE),
]
ViewName = Annotated[str, Meta(min_length=1, max_length=63)]
ViewQuery = Annotated[
    str,
    Meta(
        max_length=2048,
        pattern=r"^[!-~]*\Z",
        description="percent-encoded query string of the dashboard's /#/runs page, such as status=failed&sort=-loss",
    ),
]
_Amount = Annotated[int, Meta(ge=0, le=2**62)]
_Stores = Annotated[tuple[Annotated[str, Meta(max_length=1024)], ...], Meta(max_length=MAX_STORES)]
_Settings = TypeVar("_Settings", bound=Struct)


class Quota(Struct, frozen=True, gc=False, kw_only=True):
    """Limits on the combined usage of a project's jobs. None means unlimited."""

    slots: int | None = None
    gpus: int | None = None
    running_jobs: int | None = None
    stored_bytes: int | None = None


class PreemptionPolicy(Struct, frozen=True, gc=False, kw_only=True):
    """The rules under which a project's running jobs are preempted for waiting jobs."""

    by_priority: bool = False
    """Whether to preempt for a job of the same project that has a higher priority."""
    over_share: bool = False
    """Whether to preempt for a job of another project while this project exceeds its fair share."""
    may_opt_out: bool = False
    """A job may be submitted with ``preemptible: false``."""
    min_run_s: int = 60
    """The minimum time that a job runs after starting or resuming before it can be preempted."""

    @property
    def enabled(self) -> bool:
        return self.by_priority or self.over_share


class Project(Struct, frozen=True, gc=False, kw_only=True):
    """A tenant. Its members are the callers that have a role in it."""

    name: str
    description: str = ""
    weight: int = 1
    """Projects that compete for slots get them in proportion to their weights."""
    quota: Quota = Quota()
    preemption: PreemptionPolicy = PreemptionPolicy()
    stores: tuple[str, ...] = ()
    """URLs at or below which its members may keep checkpoints, besides on the nodes' own disks."""
    worker_memory_bytes: int | None = None
    """The memory limit of one worker, including its child processes."""
    worker_cpus: float | None = None
    """The CPU limit of one worker, including its child processes, in CPUs."""
    uid: str = ""
    """An id that distinguishes the project from earlier ones of the same name, whose runs may be in the archive."""


class SavedView(Struct, frozen=True, gc=False, kw_only=True):
    """A filter, an order and columns for the project's runs."""

    query: str
    owner: str
    saved_at: float


class QuotaPatch(Struct, frozen=True, gc=False, kw_only=True, forbid_unknown_fields=True):
    """Changes to a project's quota. Null removes a limit."""

    slots: _Amount | UnsetType | None = UNSET
    gpus: _Amount | UnsetType | None = UNSET
    running_jobs: _Amount | UnsetType | None = UNSET
    stored_bytes: _Amount | UnsetType | None = UNSET


class PreemptionPatch(Struct, frozen=True, gc=False, kw_only=True, forbid_unknown_fields=True):
    """Parts of a preemption policy to change."""

    by_priority: bool | UnsetType = UNSET
    over_share: bool | UnsetType = UNSET
    may_opt_out: bool | UnsetType = UNSET
    min_run_s: Annotated[int, Meta(ge=0, le=1_000_000_000)] | UnsetType = UNSET


class ProjectPatch(Struct, frozen=True, gc=False, kw_only=True, forbid_unknown_fields=True):
    """Changes to a project's settings. Omitted fields stay unchanged."""

    description: Annotated[str, Meta(max_length=500)] | UnsetType = UNSET
    weight: Annotated[int, Meta(ge=1, le=10_000)] | UnsetType = UNSET
    quota: QuotaPatch | UnsetType = UNSET
    preemption: PreemptionPatch | UnsetType = UNSET
    stores: _Stores | UnsetType = UNSET
    worker_memory_bytes: Annotated[int, Meta(ge=2**20, le=2**62)] | UnsetType | None = UNSET
    worker_cpus: Annotated[float, Meta(ge=0.01, le=65_536)] | UnsetType | None = UNSET


class NewProject(ProjectPatch, frozen=True, gc=False, kw_only=True):
    """A project's name, and those of its settings that differ from the defaults."""

    name: ProjectName


def patched(settings: _Settings, patch: Struct) -> _Settings:
    """Return ``settings`` with the fields that ``patch`` sets replaced, recursively."""
    changes = {
        name: patched(getattr(settings, name), value) if isinstance(value, Struct) else value
        for name, value in asdict(patch).items()
        if value is not UNSET
    }
    return replace(settings, **changes)

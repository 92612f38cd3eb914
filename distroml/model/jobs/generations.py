"""The ranks of a run, and the slots that they occupy."""

from __future__ import annotations

from msgspec import Struct

from distroml.model.jobs.health import RunHealth
from distroml.model.jobs.owners import owners_in_order
from distroml.model.nodes.locations import Location, by_rank


class Member(Struct, frozen=True, gc=False, array_like=True):
    """One rank of a generation and the slot that it occupies."""

    rank: int
    local_rank: int
    node: str
    incarnation: int


class Generation(Struct, frozen=True, gc=False, kw_only=True):
    """One fixed set of ranks of a run. Each failure or resize makes the next one."""

    number: int
    members: tuple[Member, ...]
    formed_at: float
    reason: str
    resume_step: int = 0
    """The coordinator's estimate of the step to resume from.

    The ranks actually resume from the most advanced state among them.
    """
    checkpoint_step: int | None = None
    """The step of the checkpoint to load if no rank has a state at least as new, or None if there is none."""
    spares: tuple[Member, ...] = ()
    """Slots with a prepared process that has no rank yet; their ranks follow those of the members."""
    joining: tuple[int, ...] = ()
    """The ranks that were not part of the previous generation."""
    planned: bool = False
    """Whether this is a planned change rather than a recovery. The previous ranks then switch over at a step boundary.
    """
    running_at: float | None = None
    """When all ranks were training, as the coordinator saw it."""
    from_initial: bool = False
    """Whether ``checkpoint_step`` refers to ``Job.initial``, a checkpoint of another job."""
    vacated: bool = False
    """Whether the ranks must save a checkpoint at a step boundary and exit, in order to leave their slots."""
    owners: tuple[int, ...] = ()
    """The rank that computes each logical shard. If empty, shards are assigned to ranks in order."""
    homes: tuple[tuple[int, str], ...] = ()
    """The ``(shard, former node)`` pairs of shards that had to move, while there are fewer ranks than logical shards.
    """
    gpus: tuple[str, ...] = ()
    """The GPU UUID of each rank and then each spare; an empty tuple for a job without GPUs.

    An entry is "" if the node's GPUs are unknown.
    """
    locations: dict[str, Location] = {}
    """The zone, rack and switch of each node; empty if they are all identical.

    They are fixed at formation, so that all ranks agree on where to place redundant copies of the state.
    """
    health: RunHealth | None = None
    """The run's health record, fixed at formation so that all ranks agree. None disables the checks, as below
    ``Feature.HEALTH_CHECKS``.
    """
    awaits_step: bool = False
    """Whether the ranks run a script, and none has been seen to complete a step yet."""
    stepped_at: float | None = None
    """When ``awaits_step`` ended."""
    leaving: tuple[int, ...] = ()
    """The only ranks of a vacated script that end, because spares are warm for them. If empty, all end."""
    room_asked_at: float | None = None
    """When a script's ranks were asked to end with a memory snapshot, so that the run can grow; None unless they are."""

    @property
    def rank_locations(self) -> tuple[Location, ...]:
        """The location of each rank, in rank order."""
        return by_rank(self.locations, (member.node for member in self.members))

    def gpu_of(self, member: Member) -> str:
        """Return the UUID of the GPU of a rank or spare, or "" if none is assigned."""
        return self.gpu_of_rank(member.rank)

    def gpu_of_rank(self, rank: int) -> str:
        """Return the UUID of the GPU assigned to rank number ``rank``, or "" if there is none."""
        return self.gpus[rank] if rank < len(self.gpus) else ""

    @property
    def gpus_of_ranks(self) -> tuple[str, ...]:
        """The UUIDs of the ranks' GPUs, excluding those of the spares."""
        return self.gpus[: len(self.members)]

    def owners_of(self, count: int) -> tuple[int, ...]:
        """Return the rank that computes each of the job's ``count`` logical shards."""
        return self.owners or owners_in_order(count, len(self.members))

    @property
    def places(self) -> tuple[Member, ...]:
        """All slots of the generation: the members, then the spares."""
        return self.members + self.spares

"""The nouns of DistroML: jobs, generations, nodes, checkpoints, incidents, and their states.

These frozen records are what the log replicates and the API shows. They hold facts and decisions, no
behaviour beyond small derived properties; ``consensus.machine`` is the only place that makes new
versions of them. They cannot form cycles, so the garbage collector need not track them (``gc=False``): with
thousands of jobs a full collection would otherwise stand still for longer than an election timeout. Times are Unix seconds, taken where a command was proposed (never read on apply).
"""

from distroml.model.jobs.events import Event
from distroml.model.jobs.generations import Generation, Member
from distroml.model.jobs.incidents import BLAMELESS, Cause, Culprit, FailureKind, Incident
from distroml.model.jobs.job import (
    ENDURANCE_S,
    FIRST_ARITHMETIC,
    MAX_ENDURED_RESTARTS,
    NEWEST_ARITHMETIC,
    Job,
    Preemption,
    Release,
    Result,
)
from distroml.model.jobs.saved import (
    Basis,
    Checkpoint,
    CheckpointStatus,
    FolderPart,
    KeptFolder,
    Moment,
    Pattern,
    SetAside,
)
from distroml.model.jobs.statuses import (
    ACTIVE,
    ADMITTED,
    ASSIGNED,
    LIMITABLE,
    STOPPED,
    TERMINAL,
    TRANSITIONS,
    WAITING,
    WITHOUT_SLOTS,
    JobStatus,
)
from distroml.model.nodes.node import GONE, Node, NodeStatus
from distroml.model.nodes.platforms import Platform, PlatformUse

__all__ = [
    "ACTIVE",
    "ADMITTED",
    "ASSIGNED",
    "BLAMELESS",
    "ENDURANCE_S",
    "FIRST_ARITHMETIC",
    "GONE",
    "LIMITABLE",
    "MAX_ENDURED_RESTARTS",
    "NEWEST_ARITHMETIC",
    "STOPPED",
    "TERMINAL",
    "TRANSITIONS",
    "WAITING",
    "WITHOUT_SLOTS",
    "Basis",
    "Cause",
    "Checkpoint",
    "CheckpointStatus",
    "Culprit",
    "Event",
    "FailureKind",
    "FolderPart",
    "Generation",
    "Incident",
    "Job",
    "JobStatus",
    "KeptFolder",
    "Member",
    "Moment",
    "Node",
    "NodeStatus",
    "Pattern",
    "Platform",
    "PlatformUse",
    "Preemption",
    "Release",
    "Result",
    "SetAside",
]

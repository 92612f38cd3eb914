"""The data model of DistroML: jobs, generations, nodes, checkpoints, incidents, and their states.

The Raft log replicates these frozen records and the API shows them. They have no behavior beyond small derived
properties, and only ``consensus.machine`` creates new versions of them.

The records cannot form cycles, so the garbage collector does not track them (``gc=False``). With thousands of jobs, a
full collection would otherwise pause for longer than an election timeout.

Times are Unix seconds, read when a command is proposed and never when it is applied.

README.md says how to add a command, a field or a job status.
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

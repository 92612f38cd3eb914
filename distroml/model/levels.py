"""Cluster levels: the features, commands and fields that each level introduced, and encoding for lower levels.

A cluster works at one **level**, which is part of its replicated state. It is the newest that *all*
of its nodes know, and is raised once, by ``distroml upgrade finish``, after the last of them was
upgraded. Until then whatever is newer is neither proposed nor written, so that nodes of both
versions read the same log and derive the same state from it.

Pure. ``README.md`` in this folder says how to add something here.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Container, Iterator
from typing import TYPE_CHECKING, Any, Final, NamedTuple, TypeVar, cast

import msgspec
from msgspec import NODEFAULT, UNSET, Struct
from msgspec.structs import FieldInfo, asdict, astuple, replace

from distroml.errors import NotBuilt
from distroml.spec import MAX_WORKERS, JobSpec
from distroml.spec.datasets import is_free_text
from distroml.spec.fields import declarations, structs_in
from distroml.spec.store_urls import is_for_datasets_only
from distroml.spec.strategies import DECOUPLED

if TYPE_CHECKING:
    from distroml.model.commands.base import Command
    from distroml.model.datasets.dataset import Parsing
    from distroml.spec.frameworks.huggingface_section import Arguments

FIRST: Final = 1
NEWEST: Final = 19
"""The highest level that this version knows. All that is added between two releases shares one level."""

INTRODUCED: Final[dict[int, str]] = {
    1: "the features of the first version that supports rolling upgrades",
    2: "time limits, early stopping, evaluation by steps, precision, accumulated and clipped gradients, weights from a "
    "file, and stopping a job during a recovery",
    3: "ended jobs are evicted in batches, and a run's duration is measured by one clock",
    4: "users' own scripts with their working directories and environments, uploaded code, variables and secrets",
    5: "accounts, projects with quotas, pausing, tags, webhooks, trackers, and externally launched worker groups",
    6: "strategies other than data_parallel, and compression of gradients",
    7: "registered datasets, and logical shards that stay with their ranks",
    8: "consistent copies of a script's files across nodes, files that a restart sets aside, single-node jobs, a hang "
    "timeout per job, jobs that follow or continue another, stack traces of hangs, and running commands next to a rank",
    9: "version 2 of the arithmetic for adapters, and results that report what "
    "bitwise reproducibility depends on and when the loss was not finite",
    10: "changes of voters, backups, node selectors, hosts that are set aside, drains with a deadline, reservations for "
    "large jobs, limits that projects share, more options for reading datasets, and stored files that name their project "
    "and count after their job is removed",
    11: "deterministic kernels, and GPUs that are assigned by identity, also to scripts, and taken out of use when they are broken or drained",
    12: "scripts that recover in place, and the frameworks huggingface, jax and tensorflow",
    13: "the timeline of a job, changes of priority, saved views, the usage of projects over time, and removing nodes",
    14: "placement by topology, pools of hosts that grow and shrink, and history on a fixed number of nodes",
    15: "checks for corruption, divergence and slow ranks",
    16: "spikes of the loss and skipped steps under local_sgd, diloco and parameter_server",
    17: "the files of removed jobs and the results of evicted ones, "
    "pools that replace and adopt hosts, the confirmation of a restore, "
    "records of loose files, hosts that are set aside for one job or user, health checks that have failed, a restart after failed attempts at a "
    "recovery in place, pins of datasets that are opened by path, container images, a job's own Python, environments of adapters, "
    "fast sums and param_dtype for sharded models, more settings of fine-tunes, exports of the best checkpoint, "
    "nodes without torch, jobs that wait for their store, version 4 of the arithmetic, and strict jobs",
    18: "a cluster at its limit of nodes forgets those that are gone before those that are drained, "
    "the saves of a script without steps count as progress, a script's state is stored before a planned change, "
    "the time before a script's first step is not counted as training, "
    "incidents keep the evidence for their verdicts, scripts get warnings, and scripts have spares",
    19: "incidents keep the code of their cause, why no restart followed and what a restart appended to, "
    "lost time runs from the last step, a script restarts early if all of its ranks wait, spares are tried in turn, "
    "a script is warned if its ranks do not train one model, a run grows from its memory snapshot, "
    "and scripts have up to 8,192 ranks in clusters of up to 2,048 nodes",
}


class Feature:
    """The level from which each behavior is in use. A gate reads ``state.level >= Feature.TIMELINES``.

    The members are plain integers, so a gate costs no function call. An enum would merge the names that share a level.
    """

    STOPPED_JOBS: Final = 2
    """A job that was stopped on request is distinguished from one that was cancelled."""
    BATCHED_EVICTION: Final = 3
    """Ended jobs are evicted in batches."""
    DURATION_BY_LEADER: Final = 3
    """A run's duration is the one that the leader measured."""
    AUDIT_LOG: Final = 5
    """Requested changes are recorded with their author."""
    FOLDER_COMMIT_TIMES: Final = 5
    """The state records when a script's files were last committed."""
    PROJECTS: Final = 5
    """Jobs have a project, a submitter, a trace, and code that counts towards a quota."""
    TIMESHEETS: Final = 5
    """The time of jobs is counted, by what they spent it on."""
    DATASET_PEERS: Final = 7
    """Nodes fetch chunks of datasets from each other."""
    DATASET_ROSTER: Final = 7
    """The state lists the hosts on which the files of datasets are placed."""
    SHARD_OWNERS: Final = 7
    """Logical shards stay with their ranks, instead of being dealt out in order."""
    FILES_SET_ASIDE: Final = 8
    """The state lists the files that restarts of a script have displaced."""
    HANG_STACKS: Final = 8
    """The record of a hang includes the stack traces of the ranks."""
    JOB_CHAINS: Final = 8
    """A job can follow or continue another one."""
    ONE_NODE: Final = 8
    """A job can require that all of its workers share a node."""
    RESTART_OUTCOMES: Final = 8
    """A script's job says whether it resumed or started over after a restart."""
    SECOND_ARITHMETIC: Final = 9
    """Jobs start with version 2 of the arithmetic."""
    DATASET_LINEAGE: Final = 10
    """A job inherits the list of datasets from the job that it starts from."""
    DATA_SOURCES: Final = 10
    """Datasets can come from ``hf://``, and from public and requester-pays buckets."""
    DRAIN_DEADLINES: Final = 10
    """A drain can have a deadline."""
    HOST_FAILURES: Final = 10
    """Hosts on which jobs fail are ruled out and set aside."""
    IMAGE_METADATA: Final = 10
    """Images have the fields of a ``metadata.csv`` beside them."""
    LEFTOVERS: Final = 10
    """The files of removed jobs are listed, and count towards their project's quota."""
    PROJECT_IN_MANIFESTS: Final = 10
    """A checkpoint's manifest names the project of its job."""
    REUSED_SCANS: Final = 10
    """A new version of a dataset reuses the scans of unchanged files."""
    SHARED_LIMITS: Final = 10
    """Projects get equal parts of the limits on jobs, keys and the size of the state."""
    DETERMINISTIC_KERNELS: Final = 11
    """Jobs on GPUs start with version 3 of the arithmetic."""
    GPU_ASSIGNMENT: Final = 11
    """GPUs are in the log, and the scheduler assigns them, also to scripts."""
    DAILY_USAGE: Final = 13
    """The usage of projects is counted by day."""
    TIMELINES: Final = 13
    """Jobs record their timeline."""
    COMPRESSED_MESSAGES: Final = 14
    """Nodes compress large messages to each other."""
    HISTORY_PLACEMENT: Final = 14
    """Nodes hand their history over, and answer queries for each other."""
    HEALTH_CHECKS: Final = 15
    """Workers check for corruption, divergence and slow ranks."""
    DECOUPLED_SKIPS: Final = 16
    """Jobs under local SGD, DiLoCo and the parameter server can skip steps."""
    FOURTH_ARITHMETIC: Final = 17
    """Adapters start with version 4 of the arithmetic."""
    STORED_RESULTS: Final = 17
    """A job completes only once its result is stored, and files are committed also after their job has ended."""
    IN_PLACE_ATTEMPTS: Final = 17
    """Failed attempts at a recovery in place lead to a restart, and use up none of ``max_restarts``."""
    LOOSE_FILES: Final = 17
    """Nodes record the files that only they have, and hand them over when they are drained."""
    REMOVED_JOBS: Final = 17
    """The record of a removed job lists its files, and that of an evicted job also has its result."""
    HOST_REPLACEMENT: Final = 17
    """Pools replace hosts that jobs wait on, record why a host must stay, and adopt hosts after a restore."""
    ADAPTER_ENVIRONMENTS: Final = 17
    """A job without a script can have an environment."""
    NODES_WITHOUT_TORCH: Final = 17
    """The scheduler may place scripts, but no adapter jobs, on a node without torch."""
    EXCLUSIONS: Final = 17
    """A job's findings exclude a host or GPU only for that job or its user, and the exclusion ends automatically."""
    FINE_TUNE_OPTIMIZERS: Final = 17
    """A fine-tune can have any optimizer of Transformers."""
    HUB_CHAT_TEMPLATES: Final = 17
    """A fine-tune can take its chat template from a model on the hub."""
    FAST_SHARDED_SUMS: Final = 17
    """The strategies zero, fsdp and hsdp can have ``reduction: fast``."""
    FRACTIONAL_SCHEDULES: Final = 17
    """A fine-tune can train for a fraction of an epoch, and evaluate and save at fractions of its steps."""
    BEST_CHECKPOINTS: Final = 17
    """A job that has too many checkpoints does not lose its best one."""
    JOINT_CHECKPOINTS: Final = 17
    """After a restart, only the node of rank 0 gets all shards of a script's distributed checkpoints."""
    GONE_NODES_FIRST: Final = 18
    """At the limit of nodes, a drained node that still runs is forgotten only if no node that is gone can be."""
    SAVES_AS_PROGRESS: Final = 18
    """A script that reports no steps has made progress if it has saved."""
    FIRST_STEPS: Final = 18
    """The time before a script's first step counts as starting or recovering."""
    KEPT_STATES: Final = 18
    """A script's memory snapshot is stored with its job before its ranks leave."""
    CLUES: Final = 18
    """An incident keeps the evidence from which its verdict is derived."""
    SCRIPT_SPARES: Final = 18
    """A script can have spares, and a planned move waits until they have rehearsed."""
    CAUSE_CODES: Final = 19
    """An incident keeps its cause's code and moment, and the time that it has lost runs from the last step."""
    FINDINGS: Final = 19
    """A script is warned if its ranks do not train one model on different data."""
    SPARES_IN_TURN: Final = 19
    """After a hang, a spare is tried in the place of a host, and that restart is no strike."""
    GROWTH_FROM_MEMORY: Final = 19
    """A script that is short of hosts ends with a memory snapshot, and goes on from it with more."""
    LARGE_RUNS: Final = 19
    """A script can have more than 1,024 ranks, the cluster more than 1,024 nodes, and the leader relays all ranks' keys."""


COMMANDS: Final[dict[str, int]] = {
    "LimitRun": 2,
    "StopRecovering": 2,
    "CommitFolder": 4,
    "RegisterWorker": 5,
    "ArriveAtRound": 5,
    "ReportRankFile": 5,
    "LeaveGroup": 5,
    "ExpireWorkers": 5,
    "RemoveWorkerGroup": 5,
    "InstallAdminToken": 5,
    "CreateToken": 5,
    "RevokeToken": 5,
    "RecordTokenUse": 5,
    "OpenSession": 5,
    "CloseSession": 5,
    "TransferLeadership": 5,
    "IdentifyCluster": 5,
    "EraseRun": 5,
    "CreateProject": 5,
    "ChangeProject": 5,
    "RemoveProject": 5,
    "PauseJob": 5,
    "ResumeJob": 5,
    "PreemptRun": 5,
    "ReleaseSlots": 5,
    "AllowWebhooks": 5,
    "AddWebhook": 5,
    "RemoveWebhook": 5,
    "PingWebhook": 5,
    "SetWebhookSecret": 5,
    "BeginDelivery": 5,
    "EndDelivery": 5,
    "LabelJob": 5,
    "PurgeJobs": 5,
    "RecordTracking": 5,
    "StartDatasetTask": 7,
    "FinishDatasetTask": 7,
    "FailDatasetTask": 7,
    "RemoveDataset": 7,
    "ExecInJob": 8,
    "AddVoter": 10,
    "RemoveVoter": 10,
    "ClaimSlots": 10,
    "DeleteLeftovers": 10,
    "ConfirmDeletions": 10,
    "BeginBackup": 10,
    "RecordBackup": 10,
    "OpenDataset": 10,
    "ReportGpu": 11,
    "SettleGpuError": 11,
    "RegisterGpus": 11,
    "SetGpuState": 11,
    "SetPriority": 13,
    "SaveView": 13,
    "RemoveView": 13,
    "RemoveNode": 13,
    "LocateNode": 14,
    "SetPool": 14,
    "RemovePool": 14,
    "RequestHosts": 14,
    "MoveHosts": 14,
    "NotePool": 14,
    "RecordAnomaly": 15,
    "NoteUnstored": 17,
    "CommitState": 18,
    "DropStates": 18,
    "MarkFirstStep": 18,
    "AskForRoom": 19,
    "RecordLooseFiles": 17,
    "RecordLooseCopy": 17,
    "CopyLooseFiles": 17,
    "DiscardLooseFiles": 17,
    "AdoptHosts": 17,
    "PinPath": 17,
    "PinImage": 17,
    "ReadmitHost": 17,
    "ConfirmRestore": 17,
}
"""Commands that are newer than the first level."""

FIELDS: Final[dict[str, int]] = {
    **{
        f"{field.owner.__name__}.{field.name}": field.level
        for field in declarations(JobSpec)
        if field.level
    },
    "ClusterState.level": 2,
    "Job.stopped": 2,
    "Job.limited": 2,
    "Cause.step": 2,
    "MarkStepped.resume_step": 4,
    "Job.folder": 4,
    "Requested.by": 5,
    "ClusterState.accounts": 5,
    "ClusterState.audit": 5,
    "ClusterState.uid": 5,
    "ClusterState.projects": 5,
    "ClusterState.worker_groups": 5,
    "ClusterState.start_debts": 5,
    "FolderPart.size_bytes": 5,
    "FolderPart.base_bytes": 5,
    "SubmitJob.code_bytes": 5,
    "Job.code_bytes": 5,
    "SubmitJob.traceparent": 5,
    "Job.traceparent": 5,
    "Job.pause_requested": 5,
    "Job.preempted": 5,
    "Job.release": 5,
    "Job.timesheet": 5,
    "KeptFolder.committed_at": 5,
    "ClusterState.project_totals": 5,
    "ClusterState.node_failures": 5,
    "Job.submitted_by": 5,
    "Job.relabelled": 5,
    "ClusterState.notifications": 5,
    "Job.trackers": 5,
    "Outcome.job_ids": 5,
    "Generation.owners": 7,
    "Generation.homes": 7,
    "Job.datasets": 7,
    "SubmitJob.datasets": 7,
    "ClusterState.datasets": 7,
    "ClusterState.roster": 7,
    "ClusterState.dataset_tasks": 7,
    "FolderPart.moments": 8,
    "FolderPart.fallback": 8,
    "FolderPart.saves": 8,
    "FolderPart.inherited_ns": 8,
    "KeptFolder.set_aside": 8,
    "CommitFolder.set_aside": 8,
    "Cause.stacks": 8,
    "Job.awaits": 8,
    "Job.arithmetic": 9,
    "Result.platforms": 9,
    "Result.not_finite_step": 9,
    "Checkpoint.finite": 9,
    "Checkpoint.not_finite_step": 9,
    "ClusterState.claims": 10,
    "ClusterState.leftovers": 10,
    "ClusterState.last_backup": 10,
    "ClusterState.files_read_at": 10,
    "ClusterState.refoundings": 10,
    "Job.restored": 10,
    "Job.opened": 10,
    "Job.lineage": 10,
    "Parsing.images": 10,
    "Preparation.chat": 10,
    "Preparation.chat_date": 10,
    "Preparation.split_turns": 10,
    "Preparation.isolate": 10,
    "Preparation.too_long": 10,
    "Node.failures": 10,
    "Job.ruled_out": 10,
    "FailGeneration.ruled_out": 10,
    "Node.drain_deadline": 10,
    "SetNodeStatus.deadline": 10,
    "Parsing.quote": 10,
    "Parsing.escape": 10,
    "Parsing.orient": 10,
    "Parsing.records_key": 10,
    "Parsing.partitions": 10,
    "Parsing.missing_shards": 10,
    "Parsing.audio": 10,
    "Parsing.sample_by": 10,
    "Parsing.split": 10,
    "Parsing.subset": 10,
    "Parsing.columns": 10,
    "Parsing.casts": 10,
    "Parsing.filter": 10,
    "Order.previous": 10,
    "Cause.gpus": 11,
    "Cause.gpu_finding": 11,
    "Node.gpus": 11,
    "Generation.gpus": 11,
    "PlaceSpares.gpus": 11,
    "Job.gpu_model": 11,
    "Job.timeline": 13,
    "ClusterState.saved_views": 13,
    "ProjectTotals.days": 13,
    "Node.location": 14,
    "Generation.locations": 14,
    "ClusterState.pools": 14,
    "FormGeneration.out_of_turn": 14,
    "Job.out_of_turn": 14,
    "Generation.health": 15,
    "Result.skipped_steps": 15,
    "HostFailures.marks": 15,
    "HostFailures.faulty_for": 15,
    "Checkpoint.audited": 15,
    "Job.checked": 15,
    "Incident.anomaly": 15,
    "ClusterState.unconfirmed_restore": 17,
    "Anomaly.failed_check": 17,
    "RunHealth.failed_checks": 17,
    "Pool.created_index": 17,
    "Pool.adopted_index": 17,
    "PoolHost.only_copy": 17,
    "PoolHost.drained_by_request": 17,
    "MoveHosts.only_copy": 17,
    "Incident.attempt": 17,
    "Job.path_pins": 17,
    "Job.image_pin": 17,
    "Job.unstored": 17,
    "Job.ending": 17,
    "SetAside.is_export": 17,
    "FolderPart.copies_shards": 17,
    "FailGeneration.attempt": 17,
    "HostFailures.exclusions": 17,
    "ClusterState.loose": 17,
    "Mark.is_repeated": 17,
    "Leftover.job": 17,
    "Leftover.freed": 17,
    "Leftover.evicted": 17,
    "Leftover.record_bytes": 17,
    "Deletion.trees": 17,
    "ClusterState.dropped_leftovers": 17,
    "JobHealth.faulty_gpus": 17,
    "FailGeneration.has_saved": 18,
    "Generation.awaits_step": 18,
    "Generation.stepped_at": 18,
    "KeptFolder.states": 18,
    "KeptFolder.states_since": 18,
    "Cause.clues": 18,
    "RecordAnomaly.clues": 18,
    "Stacks.standings": 18,
    "Stacks.holdup": 18,
    "Generation.leaving": 18,
    "VacateGeneration.leaving": 18,
    "Attempt.obstacle": 19,
    "Cause.code": 19,
    "Cause.exchanged": 19,
    "Cause.moment": 19,
    "Cause.refusal": 19,
    "Clues.finding": 19,
    "EndEvidence.is_at_exit": 19,
    "FailGeneration.appended": 19,
    "FinishRun.appended": 19,
    "FormGeneration.reused": 19,
    "Generation.room_asked_at": 19,
    "GroupProgress.has_started": 19,
    "GroupProgress.pending_bytes": 19,
    "Incident.appended": 19,
    "Node.labels": 19,
    "RegisterNode.labels": 19,
    "Result.checked": 19,
    "Standing.device": 19,
    "Standing.gpu": 19,
    "Standing.timeout_s": 19,
}
"""The level of each field, at any depth of a command or of the state, that is newer than the first level.

Fields of a job specification are not listed by hand: each declares its level with ``Since``.
"""

OPTIONS: Final[dict[str, int]] = {
    "dataset_options.noise": 2,
}
"""The levels of the built-in models' and datasets' options. Older nodes would decode these dictionary keys but ignore
them.
"""

VALUES: Final[dict[str, dict[object, int]]] = {
    "framework": {"pytorch": 1, "huggingface": 12, "jax": 12, "tensorflow": 12},
    "model": {"mlp": 1, "cnn": 1, "transformer": 1},
    "dataset": {"synthetic": 1, "digits": 1, "text": 1},
    "precision": {"fp32": 2, "bf16": 2, "fp16": 2},
    "resources.gpus_per_worker": {0: 1, 1: 6},
    "distributed.strategy": {
        "data_parallel": 1,
        "zero": 6,
        "fsdp": 6,
        "hsdp": 6,
        "pipeline": 6,
        "pipeline_parallel": 6,
        "tensor": 6,
        "tensor_parallel": 6,
        "hybrid": 6,
        "local_sgd": 6,
        "diloco": 6,
        "parameter_server": 6,
    },
    "distributed.backend": {"gloo": 1, "nccl": 1},
    "distributed.reduction": {"deterministic": 1, "fast": 1},
    "param_dtype": {"bf16": 17, "fp16": 17},
    "distributed.schedule": {"1f1b": 6, "gpipe": 6, "interleaved": 6, "zero_bubble": 6},
    "compression.enabled": {False: 1, True: 6},
    "compression.method": {"bf16": 6, "fp16": 6, "powersgd": 6, "topk": 6, "onebit": 6},
    "hyperparameters.optimizer": {"adam": 1, "adamw": 1, "sgd": 1},
    "checkpointing.best_is": {"min": 1, "max": 1},
    "checkpointing.compression": {"none": 1, "zstd": 1},
    "early_stopping.best_is": {"min": 2, "max": 2},
    "topology.pack": {"zone": 14, "rack": 14, "switch": 14},
    "topology.spread": {"zone": 14, "rack": 14, "switch": 14},
    "health.on_divergence": {"stop": 15, "skip": 15, "rollback": 15},
    "health.slow_ranks": dict.fromkeys(("move", "report", "off"), 15),
    "parsing.format": {"audio": 10, "npy": 10},
}
"""Every choice in a specification, with the level that introduced it. Older nodes would read a newer one and ignore it."""

OTHER_VALUES: Final[dict[str, int]] = {
    "dataset": 7,
    "resources.gpus_per_worker": 6,
    "distributed.strategy": 6,
}
"""The level of the values that ``VALUES`` does not list, such as the names of registered datasets."""


class _Requirement(NamedTuple):
    """A field or value that a specification sets, and the level that introduced it."""

    field: str
    level: int
    is_value: bool = False
    """Whether the level applies to the value rather than to the field."""


_T = TypeVar("_T")
_StructT = TypeVar("_StructT", bound=Struct)
_PREPARED_FORMATS: Final[dict[object, int]] = {"samples": 10}
"""The levels of the dataset formats that only ``prepare`` writes and that users cannot select."""
_WEBHOOK_EVENTS: Final = {"job.anomaly": 15}
_LONG_MAP: Final = 16
"""The number of declared fields from which a Struct, unlike a dict, gets a longer MessagePack header even if fewer are
written.
"""


def as_of(level: int, value: _T) -> _T:
    """Return ``value`` with all fields newer than ``level`` set to UNSET. The result is only for encoding.

    Those fields must have their default values. Which fields are written depends on nothing but the
    level, so equal values give equal bytes on nodes of all versions (``omit_defaults`` looks at
    identity, not equality).
    """
    return value if level >= NEWEST else cast(_T, _cut(value, level))


def beyond(level: int, spec: JobSpec) -> str | None:
    """Return the dotted path of the first field that ``spec`` sets and ``level`` does not support, or None."""
    unmet = _first_unmet(level, spec)
    return None if unmet is None else unmet.field


def oldest_encoding(spec: JobSpec) -> JobSpec:
    """Prepare ``spec`` for encoding at the lowest level that supports all the fields it sets.

    Its bytes then stay the same when newer versions add fields, and older versions can decode it whenever they can run
    it.
    """
    return as_of(max([FIRST, *(need.level for need in _needs(spec))]), spec)


def sparing_parsing(parsing: Parsing) -> Parsing:
    """Prepare a dataset's parsing options for encoding at the lowest level that supports all the fields they set."""
    return as_of(max([FIRST, *(need.level for need in _needs_in(parsing, "parsing."))]), parsing)


def sparing_preparation(how: _StructT) -> _StructT:
    """Prepare a dataset's ``Preparation`` for encoding at the lowest level that supports all the fields it sets."""
    return as_of(max([FIRST, *(need.level for need in _needs_in(how, ""))]), how)


def without_defaults(spec: JobSpec) -> JobSpec:
    """Prepare ``spec`` for encoding without the fields that have their defaults, which are the same in all versions.

    Nodes decode that several times as fast, and their jobs share the sections that it leaves out.
    """
    names, defaults, empty = _defaults(type(spec))
    fields = zip(names, astuple(spec), defaults, strict=True)
    return replace(empty, **{name: held for name, held, default in fields if held != default})


def of_field(kind: type[Struct], name: str) -> int:
    """Return the level that introduced a field of ``kind`` or of one of its base classes."""
    return max(FIELDS.get(f"{base.__name__}.{name}", FIRST) for base in kind.__mro__)


def knows(level: int, command: type[Struct]) -> bool:
    """Return whether all nodes of a cluster at ``level`` can decode this type of command."""
    return COMMANDS.get(command.__name__, FIRST) <= level


def refusal(level: int, command: Command) -> NotBuilt | None:
    """Return the error with which a cluster at ``level`` must reject ``command``, or None if the command is supported."""
    if (wanted := getattr(command, "level", FIRST)) > NEWEST:
        return NotBuilt(f"This node knows level {NEWEST}, not {wanted}; upgrade it first.")
    if level >= NEWEST:
        return None
    if not knows(level, type(command)):
        return NotBuilt(
            f"{type(command).__name__} is not possible while the cluster is being upgraded; 'distroml upgrade' shows how "
            "far that is, 'distroml upgrade finish' ends it."
        )
    spec = getattr(command, "spec", None)
    unmet = None if spec is None else _first_unmet(level, spec)
    if unmet is None and (order := getattr(command, "order", None)):
        needs = [*_needs_in(order.parsing, "parsing.")]
        needs += _needs_in(order.preparation, "") if order.preparation else ()
        unmet = next((need for need in needs if need.level > level), None)
    if unmet is None and (webhook := getattr(command, "webhook", None)):
        needed = max((_WEBHOOK_EVENTS.get(event, FIRST) for event in webhook.events), default=FIRST)
        unmet = _Requirement("events", needed, is_value=True) if needed > level else None
    if unmet is None and level < Feature.DATA_SOURCES:
        unmet = _new_source(command)
    if unmet is None:
        return None
    what = f"This value of {unmet.field}" if unmet.is_value else unmet.field
    return NotBuilt(
        f"{what} is not available yet: this cluster is being upgraded, and some nodes may not know it. End the upgrade "
        "with 'distroml upgrade finish', or leave the field out.",
        field=unmet.field,
    )


def unreadable(level: int, format: str, settings: Container[str]) -> str:
    """Return why some nodes at ``level`` could not read a dataset with this format and settings, or "" if all can."""
    if level < (VALUES["parsing.format"] | _PREPARED_FORMATS).get(format, FIRST):
        what, instead = f"of the format {format}", ""
    elif level < Feature.IMAGE_METADATA and "metadata" in settings:
        what, instead = "with metadata", ", or leave the metadata out with --exclude"
    else:
        return ""
    return (
        f"A dataset {what} is not possible yet: this cluster is being upgraded, and some nodes may not read it. End the "
        f"upgrade with 'distroml upgrade finish'{instead}."
    )


def _new_source(command: Command) -> _Requirement | None:
    order = getattr(command, "order", None)
    if order and is_for_datasets_only(order.url):
        return _Requirement(
            "to" if order.kind == "prepare" else "url", Feature.DATA_SOURCES, is_value=True
        )
    project = getattr(command, "patch", None) or getattr(command, "project", None)
    if any(map(is_for_datasets_only, getattr(project, "stores", None) or ())):
        return _Requirement("stores", Feature.DATA_SOURCES, is_value=True)
    return None


def _first_unmet(level: int, spec: JobSpec) -> _Requirement | None:
    return next((need for need in _needs(spec) if need.level > level), None)


def _needs(spec: JobSpec) -> list[_Requirement]:
    """Return the level requirements of everything that ``spec`` sets."""
    needs = list(_needs_in(spec, ""))
    if spec.script is not None and spec.resources.gpus_per_worker:
        needs.append(_Requirement("resources.gpus_per_worker", Feature.GPU_ASSIGNMENT))
    if spec.script is not None and spec.resources.spares:
        needs.append(_Requirement("resources.spares", Feature.SCRIPT_SPARES))
    for name in ("workers", "nodes"):
        if getattr(spec.resources, name) > MAX_WORKERS:
            needs.append(_Requirement(f"resources.{name}", Feature.LARGE_RUNS, is_value=True))
    if spec.script is None and spec.environment is not None:
        needs.append(_Requirement("environment", Feature.ADAPTER_ENVIRONMENTS))
    if spec.distributed.reduction == "fast" and spec.distributed.kind in ("zero", "fsdp", "hsdp"):
        needs.append(
            _Requirement("distributed.reduction", Feature.FAST_SHARDED_SUMS, is_value=True)
        )
    if spec.huggingface is not None:
        needs += _needs_of_fine_tune(spec.huggingface.args)
    if spec.distributed.kind in DECOUPLED:
        names = (name for name in ("on_divergence", "skip_steps") if getattr(spec.health, name))
        needs += (_Requirement(f"health.{name}", Feature.DECOUPLED_SKIPS) for name in names)
    return [need for need in needs if need.field != "dataset" or not is_free_text(spec)]


def _needs_of_fine_tune(args: Arguments) -> Iterator[_Requirement]:
    """Yield level requirements for fine-tune argument values that are newer than their fields."""
    # Imported here, since most commands have no need of them.
    from distroml.spec.frameworks.fine_tunes.data_checks import takes_template_from_hub
    from distroml.spec.frameworks.fine_tunes.optimizer_checks import TORCH_OPTIMIZERS
    from distroml.spec.frameworks.fine_tunes.schedule import is_fraction

    if args.optim not in TORCH_OPTIMIZERS:
        yield _Requirement("huggingface.args.optim", Feature.FINE_TUNE_OPTIMIZERS, is_value=True)
    for name in ("num_train_epochs", "eval_steps", "save_steps"):
        if is_fraction(getattr(args, name)):
            yield _Requirement(
                f"huggingface.args.{name}", Feature.FRACTIONAL_SCHEDULES, is_value=True
            )
    if takes_template_from_hub(args):
        yield _Requirement(
            "huggingface.args.chat_template_path", Feature.HUB_CHAT_TEMPLATES, is_value=True
        )


def _needs_in(value: Struct, parent: str) -> Iterator[_Requirement]:
    for name, default, since in _declared(type(value)):
        held = getattr(value, name)
        if held == default:
            continue
        path = f"{parent}{name}"
        if since > FIRST:
            yield _Requirement(path, since)
        if path in VALUES:
            yield _Requirement(path, _of_value(path, held), is_value=True)
        elif isinstance(held, Struct):
            yield from _needs_in(held, f"{path}.")
        elif isinstance(held, dict):
            options = (f"{path}.{key}" for key in held)
            yield from (
                _Requirement(option, OPTIONS[option]) for option in options if option in OPTIONS
            )


def _of_value(path: str, value: object) -> int:
    other = OTHER_VALUES.get(path, FIRST)
    return other if isinstance(value, Struct) else VALUES[path].get(value, other)


@functools.cache
def _declared(kind: type[Struct]) -> tuple[tuple[str, Any, int], ...]:
    """Return the name, default and level of each field of a Struct.

    The result is cached, because ``msgspec.structs.fields`` evaluates all annotations.
    """
    fields = msgspec.structs.fields(kind)
    return tuple((field.name, _default(field), of_field(kind, field.name)) for field in fields)


@functools.cache
def _defaults(kind: type[JobSpec]) -> tuple[tuple[str, ...], tuple[Any, ...], JobSpec]:
    """Return the field names of ``kind``, their defaults, and an instance in which all fields are UNSET."""
    names, usual = kind.__struct_fields__, kind()
    return names, astuple(usual), replace(usual, **dict.fromkeys(names, UNSET))


def _default(field: FieldInfo) -> Any:
    if field.default_factory is NODEFAULT:
        return field.default
    return cast(Callable[[], Any], field.default_factory)()


def _cut(value: Any, level: int) -> Any:
    if isinstance(value, tuple):
        return tuple([_cut(item, level) for item in value])
    if isinstance(value, dict):
        return {key: _cut(item, level) for key, item in value.items()}
    cutter = _cutter(type(value), level) if isinstance(value, Struct) else None
    return value if cutter is None else cutter(value)


@functools.cache
def _cutter(kind: type[Struct], level: int) -> Callable[[Any], Any] | None:
    """Return a function that strips a Struct's fields that are newer than ``level``, or None if there are none.

    The function is cached, because a Raft snapshot with thousands of jobs is taken within one event loop iteration.
    """
    newer, inner = _fields(kind, level)
    unset = dict.fromkeys(newer, UNSET)

    def cut(value: Any) -> Any:
        changes: dict[str, Any] = unset.copy()
        for name in inner:
            if held := getattr(value, name):
                changes[name] = _cut(held, level)
        return replace(value, **changes)

    def as_map(value: Any) -> dict[str, Any]:
        return {name: held for name, held in asdict(cut(value)).items() if held is not UNSET}

    declared = len(kind.__struct_fields__)
    if declared - len(newer) < _LONG_MAP <= declared:
        return as_map
    if inner:
        return cut
    return (lambda value: replace(value, **unset)) if unset else None


@functools.cache
def _fields(kind: type[Struct], level: int) -> tuple[frozenset[str], tuple[str, ...]]:
    """Return the fields of a Struct that are newer than ``level``, and the other fields that may contain newer ones."""
    fields = msgspec.structs.fields(kind)
    newer = {field.name for field in fields if of_field(kind, field.name) > level}
    inner = (
        field.name
        for field in fields
        if field.name not in newer and any(any(_fields(at, level)) for at in structs_in(field.type))
    )
    return frozenset(newer), tuple(inner)

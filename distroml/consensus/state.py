"""``ClusterState``, the immutable replicated state, and its serialization for Raft snapshots.

``consensus.machine.apply_entry`` derives each state from the previous one. Readers such as the API, the coordinator and
the agent can hold a state and never see it change.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Iterable, Iterator
from itertools import chain
from operator import attrgetter
from typing import Any

import msgspec
from msgspec import Struct
from msgspec.structs import asdict, replace

from distroml.common.decoders import MsgpackDecoder, decode_msgpack
from distroml.consensus.audit import Audit
from distroml.errors import UNDECODABLE
from distroml.model import ADMITTED, ASSIGNED, TERMINAL, Job, JobStatus, Node, levels
from distroml.model.accounts import Accounts
from distroml.model.backups import LastBackup, Refounding, UnconfirmedRestore
from distroml.model.commands import Outcome
from distroml.model.datasets.dataset import Catalog
from distroml.model.datasets.task import DatasetTask
from distroml.model.jobs.accounting.timesheets import ProjectTotals
from distroml.model.jobs.leftovers import Dropped, Leftover, jobs_with_files
from distroml.model.nodes.loose_files import LooseFiles
from distroml.model.nodes.pools import Pool
from distroml.model.nodes.roster import Roster
from distroml.model.projects import Project, SavedView
from distroml.model.webhooks import Notifications
from distroml.model.worker_groups import WorkerGroups
from distroml.spec.names import DEFAULT_PROJECT

MAX_NODES = 2048
"""Limit on remembered nodes; the one that left or was lost earliest is evicted.

It leaves room beside ``spec.MAX_HOSTS`` for replacements, since lost nodes stay while a generation names them.
"""
MAX_NODES_BEFORE_LARGE_RUNS = 1024
MAX_JOBS = 20_000
"""The limit on jobs, including finished ones, of which the oldest are evicted.

Projects share it fairly (``shares``), as they do ``MAX_KEYS`` and ``MAX_ENDED_BYTES``.
"""
MAX_KEYS = 20_000
"""Idempotency keys remembered; the oldest is evicted first."""
MAX_OUTSTANDING = 4096
"""The number of outcomes stored per proposer to deduplicate retries. Proposers have fewer in flight."""
MAX_ENDED_BYTES = 256 * 1024 * 1024
"""Limit on the encoded size of ended jobs, so that a snapshot always fits; the oldest are
evicted."""
MAX_INCIDENTS = 64
MAX_ENDED_INCIDENTS = 16
"""Incidents kept once a job has ended: the first and the last ones."""
MAX_CHECKPOINTS = 1000

_DEFAULT = Project(name=DEFAULT_PROJECT)
_RAW_MAP = MsgpackDecoder(dict[str, msgspec.Raw])


class ProposerRecord(Struct, frozen=True, array_like=True):
    """The outcomes that a proposer may still await, by sequence number, used to deduplicate its retries."""

    incarnation: int
    settled: int = 0
    outcomes: dict[int, Outcome] = {}


class KeyRecord(Struct, frozen=True, array_like=True):
    """The request that an ``Idempotency-Key`` was used for, and its outcome."""

    request_sha256: str
    outcome: Outcome


class ClusterState(Struct, frozen=True, kw_only=True):
    """The replicated state after applying the log up to ``index``."""

    index: int = 0
    jobs: dict[str, Job] = {}
    nodes: dict[str, Node] = {}
    proposers: dict[str, ProposerRecord] = {}
    keys: dict[str, KeyRecord] = {}
    refused: dict[str, int] = {}
    """Number of entries that had no effect, by reason (stale generation, unknown job, ...)."""
    level: int = levels.FIRST
    """The level that all nodes support (``distroml.model.levels``). Entries are applied at this level,
    never at the node's own."""
    accounts: Accounts = Accounts()
    audit: Audit = Audit()
    projects: dict[str, Project] = {}
    """Projects by name. The default project appears only once modified, but ``project`` always finds it."""
    start_debts: dict[str, float] = {}
    """Each project's recently granted slots per weight. Among equal shares, the lowest starts first."""
    notifications: Notifications = Notifications()
    worker_groups: WorkerGroups = {}
    project_totals: dict[str, ProjectTotals] = {}
    node_failures: dict[str, int] = {}
    """The number of job failures that originated on each node."""
    uid: str = ""
    """A random id that distinguishes clusters with the same ``cluster_id``; empty until it is needed."""
    datasets: dict[str, Catalog] = {}
    """The dataset catalog of each project."""
    dataset_tasks: dict[str, DatasetTask] = {}
    """Dataset tasks by job id. The job of a running task is always in ``jobs``."""
    roster: Roster = Roster()
    """The hosts that the files of datasets are placed on."""
    claims: dict[str, str] = {}
    """The queued job for which each project has slots reserved until it starts, oldest claim first."""
    leftovers: dict[str, Leftover] = {}
    """The records of removed and evicted jobs, by job id."""
    last_backup: LastBackup | None = None
    files_read_at: float = 0.0
    """The time when a backup last reported reading files. Garbage collection waits for the backup."""
    refoundings: tuple[Refounding, ...] = ()
    """The most recent restores and revivals, oldest first."""
    saved_views: dict[str, dict[str, SavedView]] = {}
    """Saved views by project and name."""
    pools: dict[str, Pool] = {}
    unconfirmed_restore: UnconfirmedRestore | None = None
    dropped_leftovers: dict[str, Dropped] = {}
    """Each project's totals of the leftover records that were dropped at the limits."""

    @property
    def max_nodes(self) -> int:
        """The number of nodes that the cluster remembers at its level."""
        return MAX_NODES if self.level >= levels.Feature.LARGE_RUNS else MAX_NODES_BEFORE_LARGE_RUNS

    @property
    def may_act_outside(self) -> bool:
        """Whether the cluster may manage hosts, delete or overwrite in shared stores, and notify others.

        An unconfirmed restore may be a drill next to the original cluster, which still owns those resources.
        """
        return self.unconfirmed_restore is None

    loose: dict[str, LooseFiles] = {}
    """The records of files on nodes' disks that nothing else in the state covers, by id."""

    def project(self, name: str) -> Project | None:
        """Return the named project, or None if it does not exist."""
        return self.projects.get(name, _DEFAULT if name == DEFAULT_PROJECT else None)

    def known_job(self, job_id: str) -> Job | None:
        """Return the job with this id, even if it was evicted; None if it is unknown or a user removed it."""
        if (job := self.jobs.get(job_id)) is not None:
            return job
        leftover = self.leftovers.get(job_id)
        return leftover.job if leftover and leftover.evicted else None

    def evicted_jobs(self) -> list[Job]:
        """Return the abridged records of the jobs that were evicted."""
        return [
            leftover.job
            for leftover in self.leftovers.values()
            if leftover.evicted and leftover.job
        ]

    def file_owner(self, job_id: str) -> Job | None:
        """Return the record that lists a job's files, even if the job was removed or evicted."""
        leftover = self.leftovers.get(job_id)
        return self.jobs.get(job_id, leftover.job if leftover else None)

    def file_owners(self) -> list[Job]:
        """Return all jobs, followed by the removed and evicted ones that still have files."""
        return [*self.jobs.values(), *jobs_with_files(self.leftovers)]

    def active_jobs(self) -> list[Job]:
        """Return the unfinished jobs in submission order."""
        active = [job for job in self.jobs.values() if job.status not in TERMINAL]
        return sorted(active, key=attrgetter("submit_index"))

    def slots_used(self, *, but_for: str | None = None) -> dict[str, int]:
        """Return the number of slots that ranks occupy on each node, excluding job ``but_for``.

        Spares and survivors of a failed generation do not count, because they yield their slots to ranks.
        """
        used: dict[str, int] = {}
        for job in self.jobs.values():
            if job.status in ASSIGNED and job.generation and job.job_id != but_for:
                members = job.generation.members
                if job.outgoing is not None:
                    both = (*members, *job.outgoing.members)
                    members = tuple(
                        {(member.node, member.rank): member for member in both}.values()
                    )
                for member in members:
                    used[member.node] = used.get(member.node, 0) + 1
        return used

    def nodes_in_use(self) -> set[str]:
        """Return the nodes that have ranks, spares or possible survivors of a recovering job."""
        return {
            member.node
            for job in self.jobs.values()
            if job.status in ADMITTED
            for generation in filter(None, (job.generation, job.outgoing))
            for member in generation.places
        }

    def gpus_used(self) -> dict[tuple[str, str], str]:
        """Map (node, GPU UUID) to the job whose rank uses that GPU. Spares and survivors do not count."""
        return {
            (member.node, uuid): job.job_id
            for job in self.jobs.values()
            if job.status in ASSIGNED
            for generation in filter(None, (job.generation, job.outgoing))
            for member, uuid in zip(generation.members, generation.gpus, strict=False)
            if uuid
        }

    def counts(self) -> dict[JobStatus, int]:
        """Return the number of jobs in each status, including zeros."""
        counts = dict.fromkeys(JobStatus, 0)
        for job in self.jobs.values():
            counts[job.status] += 1
        return counts


class _Image(Struct, frozen=True):
    format: int
    """The format version. It equals the feature level, since the schema changes only with the level."""
    state: msgspec.Raw


Pace = Callable[[Iterable[Any]], Iterable[Any]]
"""An iterator wrapper, such as ``pacing.paced``, that lets a thread pause between records.

A single msgspec call on the whole state would hold the GIL until it finished.
"""


def encode_state(state: ClusterState, pace: Pace | None = None) -> bytes:
    """Serialize a state to MessagePack. Equal states yield equal bytes on all nodes and versions."""
    if pace is not None:
        return b"".join(_encoded_parts(state, pace))  # a long join releases the GIL
    encoded = msgspec.Raw(_encoded(state.level, state))
    return msgspec.msgpack.encode(_Image(state.level, encoded))


def _encoded(level: int, value: object) -> bytes:
    return msgspec.msgpack.encode(levels.as_of(level, value))


def _encoded_parts(state: ClusterState, pace: Pace) -> Iterator[bytes]:
    maps = {name: value for name, value in asdict(state).items() if isinstance(value, dict)}
    rest = _encoded(state.level, replace(state, **{name: {} for name in maps}))
    fields = _RAW_MAP.decode(rest)
    yield msgspec.msgpack.encode(_Image(state.level, msgspec.Raw(_map_header(len(fields)))))
    for name, encoded in fields.items():
        yield msgspec.msgpack.encode(name)
        if name not in maps:
            yield bytes(encoded)
            continue
        yield _map_header(len(maps[name]))
        for key, record in pace(maps[name].items()):
            yield msgspec.msgpack.encode(key) + _encoded(state.level, record)


def _map_header(length: int) -> bytes:
    """Return the MessagePack header (fixmap, map 16 or map 32) for a map of this length."""
    if length < 16:
        return bytes([0x80 | length])
    return b"\xde" + length.to_bytes(2) if length < 2**16 else b"\xdf" + length.to_bytes(4)


def decode_state(data: bytes, pace: Pace | None = None) -> ClusterState:
    """Deserialize the state in a Raft snapshot.

    Raises:
        ValueError: the bytes are not a state of a format that this version reads.
    """
    try:
        image = decode_msgpack(data, type=_Image)
        if image.format <= levels.NEWEST:
            if pace is not None:
                return _decoded_by_job(image.state, pace)
            return decode_msgpack(image.state, type=ClusterState)
    except UNDECODABLE as error:
        raise ValueError(f"the snapshot does not hold a cluster state: {error}") from None
    raise ValueError(
        f"the snapshot is of a cluster at level {image.format}; this version knows {levels.NEWEST}: "
        "install the version that wrote it"
    )


def _decoded_by_job(encoded: msgspec.Raw, pace: Pace) -> ClusterState:
    fields, decode = _RAW_MAP.decode(encoded), MsgpackDecoder(Job).decode
    jobs = _RAW_MAP.decode(fields.pop("jobs", _map_header(0)))
    leftovers = _RAW_MAP.decode(fields.pop("leftovers", _map_header(0)))
    decode_leftover = MsgpackDecoder(Leftover).decode
    return replace(
        decode_msgpack(msgspec.msgpack.encode(fields), type=ClusterState),
        jobs={job_id: decode(job) for job_id, job in pace(jobs.items())},
        leftovers={
            job_id: decode_leftover(leftover) for job_id, leftover in pace(leftovers.items())
        },
    )


def digest_state(state: ClusterState, pace: Pace = iter) -> str:
    """Return the SHA-256 digest of a state, for comparing replicas."""
    rest = replace(state, jobs={}, keys={})
    digest = hashlib.sha256(encode_state(rest, pace))
    for part in pace(chain(state.jobs.items(), state.keys.items())):
        digest.update(_encoded(state.level, part))
    return digest.hexdigest()

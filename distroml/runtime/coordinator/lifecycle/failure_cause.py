"""Root cause analysis of a failed generation, from the reported state of its ranks.

Pure; used by ``reconciler``. Each rank yields at most one ``Evidence``. When a rank dies, the others' collectives break
within milliseconds. Such secondary errors are called *echoes*; the cause is the first failure that is not one.
"""

from __future__ import annotations

import functools
import re
import signal
from collections.abc import Iterator, Mapping, Sequence

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from distroml.common.text.quantities import numbered
from distroml.common.text.shortening import shortened
from distroml.model import Cause, Culprit, FailureKind, Generation, Job, Member
from distroml.model.jobs.evidence.causes import CauseCode
from distroml.model.jobs.evidence.clues import MAX_NAMED_RANKS, Clues
from distroml.model.jobs.evidence.ends import NO_SPACE, EndEvidence, Raised
from distroml.model.jobs.evidence.rank_lists import named
from distroml.model.jobs.evidence.sentences import PLANNED
from distroml.model.reports import (
    CHECKPOINT_ERRORS,
    INSTALLED_OVER,
    KILLS,
    ProgramEnd,
    WorkerFact,
    WorkerFailure,
    WorkerPhase,
    fatal_signal,
    has_lost_child,
    is_peer_connection_error,
)
from distroml.runtime.accelerators.health.device_errors import (
    TIMED_OUT,
    device_error_in,
    network_error_in,
)
from distroml.runtime.coordinator.monitoring.facts import (
    Facts,
    ReconcilerSettings,
    has_dropped_out,
    ranks_of,
    sighting_of,
    workers_by_rank,
)
from distroml.runtime.coordinator.scheduling.needs import needs_nodes_torch
from distroml.runtime.coordinator.scheduling.node_survey import GoneNode, Survey

MAX_LISTED_RANKS = 16
MAX_ERROR_BYTES = 1024
MAX_TRACEBACK_BYTES = 8192
MAX_LAST_LINES = 20
MAX_LINE_BYTES = 400
MAX_ENDING_BYTES = 7168
"""The size limit of an ``EndEvidence``. Half the room of the traceback and the last lines goes to it."""
DYING_S = 0.5
"""How much sooner than its worker a rank's peers may notice that a signal has killed it."""
MAX_CULPRITS = 128
"""The most processes that one verdict blames. If more fail together, they are dead and need no killing."""
STILL_S = 2.0
"""The time since the last progress within which ranks still count as training."""
MAX_REASON_BYTES = MAX_ERROR_BYTES + 256
"""The size limit of a reason, enough for a whole error and its location.

Together these limits are well under ``commands.MAX_ENTRY_BYTES``.
"""
_NUMBER = re.compile(r"(?<!line )\b(0x[0-9a-f]+|\d+)\b|(?<=[a-z_])\d+")
_NOT_OF_THE_SCRIPT = (CauseCode.STORE_OUTDATED, CauseCode.NO_SAVE_YET, CauseCode.STATE_UNUSABLE)


class Evidence(Struct, frozen=True, kw_only=True):
    """A sign that one rank has failed."""

    rank: int
    node: str
    kind: FailureKind
    description: str
    """The failure as a phrase that follows the worker's or node's name, such as ``killed by SIGKILL``."""
    at: float
    """The Unix time of the failure on the leader's clock, by which evidence is ordered."""
    felt_at: float | None = None
    """When the other ranks stalled, if they kept training for long after the failure."""
    echo: bool = False
    of_node: bool = False
    """Whether the node failed, and all its ranks with it."""
    joins: bool = False
    """Whether the rank is still joining through a planned change, so the training ranks do not need it."""
    culprit: Culprit | None = None
    """The failed process, if known."""
    fact: WorkerFact | None = None
    gpu: str = ""
    """UUID of the rank's GPU, if it has failed with a device error."""
    of_device: bool = False
    """Whether the rank failed with a device error, even if the job was assigned no GPU."""
    of_network: bool = False
    """Whether a script's error shows a fault of the network, unless another rank's failure explains it."""
    is_exiting: bool = False
    """Whether the script has raised its exception, but has not exited yet."""

    @property
    def ending(self) -> EndEvidence | None:
        """What the rank's process and host showed, if that was reported."""
        if self.fact is None:
            return None
        return self.fact.program_end.ending if self.fact.program_end else self.fact.ending

    @property
    def raised(self) -> Raised | None:
        return self.ending.raised if self.ending else None

    @property
    def given_code(self) -> CauseCode | None:
        """Why DistroML itself has ended the rank's script, if it has."""
        end = self.fact and self.fact.program_end
        return end.given_code if end else None

    @property
    def kill(self) -> CauseCode | None:
        """Whether a signal from outside has ended the rank's script, or a child that it cannot do without."""
        end = self.fact and self.fact.program_end
        if not end:
            return None
        if fatal_signal(end.exit_code) in KILLS:
            return CauseCode.KILLED
        return CauseCode.LOADER_KILLED if has_lost_child(end) else None

    @property
    def is_external(self) -> bool:
        """Whether the rank failed for a reason outside its own script, and not because of another rank."""
        if self.fact is None or self.fact.program_end is None:
            return not self.echo  # its host or worker is gone
        return self.kill is not None or self.of_device or self.given_code in _NOT_OF_THE_SCRIPT


class Blame(Struct, frozen=True, kw_only=True):
    """The verdict on a failed generation: its root cause, and the processes and ranks affected."""

    cause: Cause
    collateral: tuple[int, ...]
    culprits: tuple[Culprit, ...] = ()
    observed_at: float
    reason: str
    """The failure's description, without a prefix such as ``generation 4:``."""
    echoes_only: bool
    """Whether all evidence consists of secondary errors, so that the root cause is unknown."""


def gather(
    job: Job,
    generation: Generation,
    facts: Facts,
    survey: Survey,
    settings: ReconcilerSettings,
    *,
    wall_s: float,
    may_move: bool = False,
) -> list[Evidence]:
    """Collect the signs of failure in ``generation`` and, during a planned change, the outgoing one.

    Args:
        wall_s: the current time in Unix seconds.
        may_move: whether ranks on nodes that are shutting down are about to be moved, and so have not failed.
    """
    known = workers_by_rank(job, generation, facts)
    before = ranks_of(job, job.outgoing, facts) if job.outgoing else {}
    scene = _Scene(job, generation, facts, survey, settings, wall_s, may_move)
    signs: list[Evidence] = []
    for member in generation.members:
        joins = job.outgoing is not None and member.rank in generation.joining
        evidence = _evidence_for_rank(scene, member, known.get(member.rank))
        if evidence is not None:
            signs.append(replace(evidence, joins=joins))
    if signs and all(sign.echo for sign in signs):
        signs += _of_nodes_cut_off(scene, known, {sign.rank for sign in signs})
    signs += _of_exiting_scripts(scene, known, signs)
    places = {(member.rank, member.node) for member in generation.members}
    for member in job.outgoing.members if job.outgoing else ():
        fact = before.get(member.rank)
        # A rank that moves to another GPU of its node leaves its number and node to a newcomer.
        stays = (member.rank, member.node) in places and member.rank not in generation.joining
        if not stays and fact is not None:
            evidence = _evidence_for_rank(scene, member, fact)
            # A rank that left the generation after its last step is no longer needed.
            if evidence is not None and (fact.parked_at is None or evidence.gpu):
                signs.append(evidence)
    return signs


_STARTING = (WorkerPhase.SPAWNING, WorkerPhase.CONNECTING, WorkerPhase.RESTORING)


class _Scene(Struct, dict=True):
    """The inputs shared by the functions that collect evidence about one generation."""

    job: Job
    generation: Generation
    facts: Facts
    survey: Survey
    settings: ReconcilerSettings
    wall_s: float
    may_move: bool

    @functools.cached_property
    def trains_on(self) -> bool:
        return _trains_on(self)


def _evidence_for_rank(scene: _Scene, member: Member, fact: WorkerFact | None) -> Evidence | None:
    """Return the evidence that one rank has failed, or None if there is none."""
    if fact is not None and fact.outcome is not None:
        return None  # its work is done and its last shard durable, whatever became of it since
    starting = fact is None or fact.phase in _STARTING
    node_gone = scene.survey.gone(member, starting=starting)
    if node_gone is None and fact is not None and has_dropped_out(fact):
        node_gone = _installed_over(scene, member)
    # If the node announced its shutdown, that explains its workers' exits.
    left = node_gone is not None and node_gone.kind is FailureKind.NODE_LEFT
    if fact is not None and has_dropped_out(fact):
        if not left:
            return _classified(scene.job, _of_worker(member, fact))
    elif scene.may_move:
        node_gone = scene.survey.gone(member, may_move=True, starting=starting)
    if node_gone is not None and node_gone.kind is FailureKind.NODE_LOST and scene.trains_on:
        return None
    if node_gone is None and fact is None:
        node_gone = _lack_of_torch(scene, member)
    if node_gone is not None:
        return _of_node(scene, member, node_gone, fact)
    if fact is None:
        return _of_absence(scene.job, member, scene.generation, scene.facts, scene.settings)
    return None


def _of_exiting_scripts(
    scene: _Scene, known: Mapping[int, WorkerFact], signs: Sequence[Evidence]
) -> list[Evidence]:
    """Return evidence for the scripts that have raised an exception and still run, once another has ended.

    An exception alone ends no generation, since the script's exit handlers are to have their time.
    """
    ends = [sign for sign in signs if sign.fact and sign.fact.program_end]
    if not ends or any(sign.given_code is CauseCode.IN_PLACE_FAILED for sign in ends):
        return []
    failed, exiting = {sign.rank for sign in signs}, []
    for member in scene.generation.members:
        fact = known.get(member.rank)
        raised = fact.script.raised if fact and fact.script and not fact.outcome else None
        if fact is None or raised is None or raised.exit_code == 0 or member.rank in failed:
            continue
        end = ProgramEnd(
            exit_code=raised.exit_code or 1,
            at=raised.at,
            error=raised.error,
            traceback=raised.traceback,
            ending=EndEvidence(raised=raised),
        )
        sign = _classified(scene.job, _of_worker(member, replace(fact, program_end=end)))
        exiting.append(replace(sign, is_exiting=True))
    return exiting


def first_failure(evidence: Sequence[Evidence]) -> Evidence:
    """Return the root cause among ``evidence``, which must not be empty.

    Primary failures take precedence over secondary errors, then earlier ones, then lower ranks.
    """
    return min(evidence, key=lambda e: (e.echo, e.of_network, _began_at(e), e.rank))


def _began_at(sign: Evidence) -> float:
    """Return when a failure began, which for a script is before its exit."""
    if sign.raised is not None:
        return sign.raised.at
    if sign.ending is None or sign.fact is None:
        return sign.at
    # An abort may itself follow from a lost peer.
    is_sudden = fatal_signal(sign.fact.exit_code or 0) not in (None, signal.SIGABRT)
    return sign.at - DYING_S if is_sudden else sign.at


def blame(
    evidence: Sequence[Evidence],
    generation: Generation,
    wall_s: float,
    outgoing: Generation | None = None,
) -> Blame:
    """Blame the root cause of a failed generation, from ``evidence``, which must not be empty."""
    root = first_failure(evidence)
    guilty = [e for e in evidence if e is root or not (e.echo or (e.joins and not root.joins))]
    own_fault = {e.rank for e in guilty}
    together = [e.rank for e in evidence if root.of_node and e.of_node and e.node == root.node]
    ranks = all_ranks(generation, outgoing)
    cause = _cause(root, alone=len(together) <= 1)
    return Blame(
        cause=replace(cause, clues=_clues(root, evidence), code=_code(root, evidence)),
        collateral=tuple(rank for rank in ranks if rank not in own_fault),
        culprits=tuple(sorted({e.culprit for e in guilty if e.culprit})[:MAX_CULPRITS]),
        observed_at=min(root.felt_at or root.at, wall_s),
        reason=shortened(_sentence(root, together), MAX_REASON_BYTES),
        echoes_only=root.echo,
    )


def is_infrastructure(evidence: Sequence[Evidence]) -> bool:
    """Return whether a rank failed for a reason from outside, or all failed ranks blame the network."""
    is_network = bool(evidence) and all(sign.of_network for sign in evidence)
    return is_network or any(sign.is_external for sign in evidence)


def _code(root: Evidence, evidence: Sequence[Evidence]) -> CauseCode:
    """Return the code of a generation's failure. A connection error is the network's only if no rank shows more."""
    if any(sign.given_code is CauseCode.STATE_REFUSED for sign in evidence):
        return CauseCode.STATE_REFUSED
    if root.echo and not root.is_external:
        root = next((sign for sign in evidence if sign.is_external), root)
    if root.of_node:
        return CauseCode.HOST_LOST if root.kind is FailureKind.NODE_LOST else CauseCode.OTHER
    if code := root.given_code or (CauseCode.DEVICE if root.of_device else root.kill):
        return code
    if root.is_external:
        return CauseCode.OTHER
    if root.fact and root.fact.program_end and not is_infrastructure(evidence):
        return CauseCode.OWN_ERROR
    if not (root.echo or root.of_network):
        return CauseCode.OWN_ERROR
    has_timed_out = any(TIMED_OUT.search(sign.description) for sign in evidence)
    return CauseCode.TIMEOUT if has_timed_out else CauseCode.NETWORK


def is_interruption(job: Job, evidence: Sequence[Evidence]) -> bool:
    """Return whether all failed ranks are alive and wait for the next generation, as after a failed link of GPUs."""
    may_be_link = job.spec.in_place or job.spec.resources.gpus_per_worker > 0
    may_be_link |= any(e.fact and e.fact.script and e.fact.script.has_lost_peer for e in evidence)
    return may_be_link and bool(evidence) and all(map(_waits, evidence))


def _waits(sign: Evidence) -> bool:
    fact = sign.fact
    return sign.echo and fact is not None and fact.failure is None and fact.exit_code is None


def without_blame(verdict: Blame, ranks: Sequence[int]) -> Blame:
    """Return the verdict on an interruption. Both ends of a link report it, so the first one is not at fault."""
    reason = f"no process has ended, but {verdict.reason}"
    return replace(
        verdict,
        cause=replace(verdict.cause, rank=None, node=None, pid=None),
        collateral=tuple(ranks),
        culprits=(),
        reason=shortened(reason, MAX_REASON_BYTES),
    )


def all_ranks(generation: Generation, outgoing: Generation | None) -> list[int]:
    """Return the sorted ranks of a generation and of the one that it replaces."""
    both = generation.members + (outgoing.members if outgoing else ())
    return sorted({member.rank for member in both})


def describe_end(fact: WorkerFact) -> str:
    """Describe how a worker ended, for example ``killed by SIGKILL``."""
    if fact.failure is not None:
        error = shortened(fact.failure.error, MAX_ERROR_BYTES)
        return f"lost its peers: {error}" if _is_echo(fact) else f"failed: {error}"
    if _has_lost_state(fact):
        return f"has no state to resume from: {shortened(fact.parked_reason, MAX_ERROR_BYTES)}"
    if fact.exit_code is None and fact.phase is WorkerPhase.PARKED:
        return f"lost its peers: {shortened(fact.parked_reason, MAX_ERROR_BYTES)}"
    if fact.exit_code is None:
        return "failed without reporting an error"
    if fact.exit_code < 0:
        return f"killed by {signal_name(fact.exit_code)}"
    if fact.program_end is not None and fact.program_end.last_line:
        return f"exited with code {fact.exit_code} after it printed: {fact.program_end.last_line}"
    return f"exited with code {fact.exit_code} before it finished"


def signal_name(exit_code: int) -> str:
    """Return the signal name for a negative exit code, such as ``SIGKILL``."""
    try:
        return signal.Signals(-exit_code).name
    except ValueError:
        return f"signal {-exit_code}"


def clip_front(text: str, limit_bytes: int) -> str:
    """Return at most the last ``limit_bytes`` of ``text`` in UTF-8, the useful part of a traceback."""
    return text.encode()[-limit_bytes:].decode(errors="ignore")


def ranks_text(ranks: Sequence[int]) -> str:
    """Format ranks as ``rank 2`` or ``ranks 2, 3``, and many as ranges."""
    if len(ranks) > MAX_LISTED_RANKS:
        return numbered("rank", ranks)
    return f"rank{'s'[: len(ranks) != 1]} {', '.join(map(str, ranks))}"


def _of_nodes_cut_off(
    scene: _Scene, known: Mapping[int, WorkerFact], out: set[int]
) -> Iterator[Evidence]:
    """Yield evidence against ranks whose node disconnected, given that the ranks in ``out`` lost their peers.

    The two signs confirm each other. The failure detector alone would have to wait, since a closed connection proves
    little.
    """
    for member in scene.generation.members:
        node = scene.facts.nodes.get(member.node)
        if node is not None and not node.connected and member.rank not in out:
            gone = GoneNode(FailureKind.NODE_LOST, "lost (its connections closed)")
            yield _of_node(scene, member, gone, known.get(member.rank))


def _trains_on(scene: _Scene) -> bool:
    """Return whether a lost node's ranks must still be training, because the other ranks advance."""
    generation = scene.job.training_generation or scene.generation
    views = scene.survey.views
    speaking = {name for name, view in views.items() if view.is_reporting}
    lost = [m for m in generation.members if m.node not in speaking]
    seen = ranks_of(scene.job, generation, scene.facts)
    reported = [seen.get(m.rank) for m in generation.members if m.node in speaking]
    if not reported or any(fact is None or not _is_at_work(fact) for fact in reported):
        return False
    silent_s = max((_silent_s(scene, member) for member in lost), default=0.0)
    still_s = scene.facts.observed_s - sighting_of(scene.job, scene.facts).still_since_s
    slowest_s = max(
        (fact.timing.slowest_s for fact in reported if fact and fact.timing), default=0.0
    )
    finished = any(fact and fact.outcome for fact in reported)  # finishing needs all ranks
    advances = finished or still_s < max(STILL_S, 2 * slowest_s)
    return advances and silent_s < scene.settings.agent_grace_s


def _is_at_work(fact: WorkerFact) -> bool:
    if fact.script is not None and fact.script.has_lost_peer:
        return False
    return fact.outcome is not None or fact.phase in (WorkerPhase.TRAINING, WorkerPhase.FINISHING)


def _silent_s(scene: _Scene, member: Member) -> float:
    node = scene.facts.nodes.get(member.node)
    if node is None or node.heard_at is None:
        return float("inf")
    return scene.wall_s - node.heard_at


def _of_worker(member: Member, fact: WorkerFact) -> Evidence:
    runs_on = _has_lost_state(fact) or fact.program_end is not None
    fact = _as_its_program(fact)
    failure = fact.failure
    ended_at = fact.ended_at or fact.parked_at or fact.started_at
    return Evidence(
        rank=member.rank,
        node=member.node,
        kind=failure.kind if failure else _kind_of_end(fact),
        description=describe_end(fact),
        at=failure.at if failure else ended_at,
        echo=_is_echo(fact),
        culprit=None if runs_on else Culprit(member.node, fact.worker),
        fact=fact,
    )


def _classified(job: Job, evidence: Evidence) -> Evidence:
    """Attribute the evidence to the rank's GPU or to the network, if its error names them.

    A device error is never secondary, even if a collective raised it, and its process cannot use the GPU again.
    """
    fact, is_script = evidence.fact, job.spec.script is not None
    assert fact is not None
    gpu, end = gpu_of(job, evidence.rank, fact.generation), fact.program_end
    # A worker has searched its script's output, and its own last lines may be those of an earlier start.
    output = "" if end and not (end.error or gpu) else _error_output(fact)
    if (gpu or is_script) and (error := device_error_in(output)):
        return replace(
            evidence,
            gpu=gpu,
            of_device=True,
            description=f"failed: {error}",
            echo=False,
            culprit=Culprit(evidence.node, fact.worker) if gpu else evidence.culprit,
        )
    if end is None:  # a script that recovers in place waits instead of failing
        return replace(evidence, of_network=is_script and evidence.echo)
    if not end.error or network_error_in(output) is None:
        return evidence
    if evidence.kill is CauseCode.LOADER_KILLED:  # torch raises that anywhere, also in a collective
        return replace(evidence, echo=False)
    # The recovery must follow these.
    is_decision = evidence.given_code in (CauseCode.IN_PLACE_FAILED, CauseCode.STORE_OUTDATED)
    return replace(evidence, echo=not is_decision, of_network=True)


def gpu_of(job: Job, rank: int, number: int) -> str:
    """Return the GPU that the log assigns to a rank in generation ``number``, or else the newest."""
    outgoing = job.outgoing
    generation = outgoing if outgoing and outgoing.number == number else job.generation
    return generation.gpu_of_rank(rank) if generation else ""


def _error_output(fact: WorkerFact) -> str:
    """Return the error output of a failed worker that should be searched for errors of devices and networks."""
    if fact.failure is not None:
        chain = (line for line in fact.failure.traceback.splitlines() if not line[:1].isspace())
        return "\n".join((fact.failure.error, *chain))
    if fact.exit_code is None:
        return fact.parked_reason
    # An exception in one of torch's threads or destructors aborts the process, without a traceback.
    return "\n".join(fact.last_lines) if fact.exit_code == -signal.SIGABRT else ""


def _as_its_program(fact: WorkerFact) -> WorkerFact:
    """Present a worker whose script failed as if it were the script's own process."""
    end = fact.program_end
    if end is None:
        return fact
    failure = None
    if end.error:
        kind = FailureKind.STATE_GONE if end.given_code in PLANNED else FailureKind.ERROR
        failure = WorkerFailure(kind=kind, error=end.error, traceback=end.traceback, at=end.at)
    return replace(
        fact, failure=failure, exit_code=end.exit_code, ended_at=end.at, pid=fact.program_pid
    )


def _has_lost_state(fact: WorkerFact) -> bool:
    """Return whether a healthy rank reports that its generation has no state to resume from."""
    return fact.bereft and fact.phase is WorkerPhase.PARKED


def _kind_of_end(fact: WorkerFact) -> FailureKind:
    if _has_lost_state(fact):
        return FailureKind.STATE_GONE
    parked = fact.phase is WorkerPhase.PARKED and fact.exit_code is None
    return FailureKind.ERROR if parked else FailureKind.EXIT


def _is_echo(fact: WorkerFact) -> bool:
    """Return whether a worker's failure is only a consequence of a peer's failure."""
    failure = fact.failure
    if failure is None:
        return fact.phase is WorkerPhase.PARKED and not fact.bereft and fact.exit_code is None
    if failure.kind in CHECKPOINT_ERRORS:
        return False
    return failure.collateral or is_peer_connection_error(failure.error)


def _lack_of_torch(scene: _Scene, member: Member) -> GoneNode | None:
    """Return a node failure if a starting rank needs the node's torch, which has turned out to be unusable.

    Blaming the node means that the failure does not count against the job's restarts.
    """
    report = scene.survey.views[member.node].report
    if report is None or not report.unfit_for_adapters or not needs_nodes_torch(scene.job.spec):
        return None
    if scene.generation.running_at is not None:
        return None
    return GoneNode(FailureKind.NODE_LEFT, f"cannot run adapters ({report.unfit_for_adapters})")


def _installed_over(scene: _Scene, member: Member) -> GoneNode | None:
    """Return a node failure if a failed rank may have imported the files of another version.

    This cannot repeat, since the node gets no new ranks meanwhile.
    """
    report = scene.survey.views[member.node].report
    if report is None or report.broken != INSTALLED_OVER:
        return None
    return GoneNode(FailureKind.NODE_LEFT, f"cannot run workers ({INSTALLED_OVER})")


def _of_node(scene: _Scene, member: Member, gone: GoneNode, fact: WorkerFact | None) -> Evidence:
    # Date it at the node's last report, so that it sorts before the failures that it caused in
    # others.
    node = scene.facts.nodes.get(member.node)
    heard_at = node.heard_at if node else None
    at = scene.generation.formed_at if heard_at is None else heard_at
    still_s = scene.facts.observed_s - sighting_of(scene.job, scene.facts).still_since_s
    trained_on = scene.generation.running_at is not None and scene.wall_s - still_s - at > STILL_S
    return Evidence(
        rank=member.rank,
        node=member.node,
        kind=gone.kind,
        description=gone.description,
        at=at,
        felt_at=scene.wall_s - still_s if trained_on else None,
        of_node=True,
        culprit=Culprit(member.node, fact.worker) if fact else None,
    )


def _of_absence(
    job: Job,
    member: Member,
    generation: Generation,
    facts: Facts,
    settings: ReconcilerSettings,
) -> Evidence | None:
    """Return evidence if an agent knows of the generation but has not listed the worker in time."""
    node = facts.nodes.get(member.node)
    report = node.report if node else None
    if node is None or report is None or not node.holds(member):
        return None
    sighting = sighting_of(job, facts)
    if report.applied_index < sighting.index:
        return None
    trained = generation.running_at is not None
    if not trained and not report.ready:
        return None  # it spawns as soon as its forkserver is warm; the start deadline bounds that
    # A restarted agent does not spawn the workers that its predecessor had yet to spawn.
    orphaned = member.incarnation != report.incarnation
    wait_s = settings.gone_worker_wait_s if trained or orphaned else settings.unspawned_wait_s
    if facts.observed_s - sighting.generation_since_s < wait_s:
        return None
    return Evidence(
        rank=member.rank,
        node=member.node,
        kind=FailureKind.EXIT,
        description="is gone: its agent no longer reports it",
        at=report.at + node.behind_s,
    )


def _cause(root: Evidence, *, alone: bool) -> Cause:
    fact = root.fact
    failure = fact.failure if fact else None
    exit_code = fact.exit_code if fact else None
    parts = 2 if root.ending else 1
    return Cause(
        kind=root.kind,
        rank=root.rank if alone else None,
        node=root.node,
        pid=fact.pid if fact else None,
        exit_code=exit_code,
        signal=signal_name(exit_code) if exit_code is not None and exit_code < 0 else None,
        error=shortened(failure.error, MAX_ERROR_BYTES) if failure else root.description,
        step=fact.step if fact and failure else None,
        traceback=clip_front(failure.traceback, MAX_TRACEBACK_BYTES // parts) if failure else None,
        last_lines=tuple(
            shortened(line, MAX_LINE_BYTES // parts)
            for line in (fact.last_lines[-MAX_LAST_LINES:] if fact else ())
        ),
    )


def _clues(root: Evidence, evidence: Sequence[Evidence]) -> Clues:
    echoes = {
        e.rank for e in evidence if (e.echo and e.fact and e.fact.failure) or _has_lost_peer(e)
    }
    others = [e for e in evidence if not (e.echo or e is root or e.rank in echoes)]
    gist = _gist(root)
    alike = (e.rank for e in evidence if e is not root and _gist(e) == gist)
    return Clues(
        echoes=named(echoes, MAX_NAMED_RANKS),
        others=named((e.rank for e in others), MAX_NAMED_RANKS),
        is_echo=root.echo,
        of_device=root.of_device,
        of_network=root.of_network,
        alike=named(alike, MAX_NAMED_RANKS),
        ending=bounded(root.ending),
    )


def bounded(ending: EndEvidence | None) -> EndEvidence | None:
    """Return an ending if it fits into a log entry, as those of genuine workers do."""
    return ending if len(msgspec.json.encode(ending)) <= MAX_ENDING_BYTES else None


def _has_lost_peer(sign: Evidence) -> bool:
    """Return whether a script's exception shows a lost peer, although the script may have printed something else."""
    return sign.raised is not None and network_error_in(sign.raised.traceback) is not None


def _gist(sign: Evidence) -> tuple[int | None, str]:
    """Return what equal failures of different ranks have in common."""
    raised = sign.raised
    if raised is not None and NO_SPACE.search(raised.error):  # each library has its own words
        return None, NO_SPACE.pattern
    if raised is not None:  # the frames name the place, also for a call of sys.exit
        lines = raised.traceback.splitlines()
        return raised.exit_code, _NUMBER.sub("#", "\n".join(lines[-3:]))
    return sign.fact.exit_code if sign.fact else None, _NUMBER.sub("#", sign.description)


def _sentence(root: Evidence, together: Sequence[int]) -> str:
    if root.of_node:
        return f"node {root.node} {root.description}; {ranks_text(together)} with it"
    return f"worker {root.rank} on node {root.node} {root.description}"

"""The list of problems that need attention: failed or stalled jobs, and the findings of ``distroml doctor``."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Mapping
from typing import Annotated, Final, Literal

from msgspec import Meta, Struct

from distroml.common.text.shortening import shortened
from distroml.consensus.state import ClusterState
from distroml.http.services import ObservedNode
from distroml.http.views.cluster import set_aside_view
from distroml.http.views.diagnosis import SILENT_S, Diagnosis
from distroml.http.views.jobs import Timestamp, audits_everything, timestamp_or_none
from distroml.model import TERMINAL, WITHOUT_SLOTS, Job, JobStatus
from distroml.model.accounts import Caller
from distroml.model.jobs.incidents import ANOMALIES
from distroml.model.jobs.saved import UnstoredKind
from distroml.model.reports import WorkerFact, WorkerPhase, first_not_finite
from distroml.runtime.coordinator.monitoring.hangs.deadlines import waits_for_data

MAX_OF_A_KIND: Final = 20
MAX_PROBLEM_BYTES: Final = 400
STALLED_S: Final = 1800.0
"""The time without progress after which a job is listed, matching the DistroMLJobStalled alert.

Shorter stalls are left to the coordinator, which resolves hangs automatically.
"""
NOT_RECOVERING_S: Final = 900.0
"""The duration after which a recovery counts as an error, matching the DistroMLJobNotRecovering alert."""
LONG_WAIT_S: Final = 60.0
"""The duration after which a recovery, or a wait for data, causes a warning."""
RECENT_ANOMALY_S: Final = 3600.0
"""How long an anomaly stays listed, matching the DistroMLJobAnomaly alert."""
WORTH_A_BACKUP_S: Final = 86_400.0
"""The age that some job must reach before a cluster is warned that it has never been backed up."""

Severity = Literal["error", "warning"]


class AttentionSubject(Struct, frozen=True, kw_only=True):
    """The job, node or cluster that a problem concerns."""

    type: Literal["job", "node", "cluster"]
    id: Annotated[str, Meta(description="the job's id or the node's name; empty for the cluster")]
    name: str
    project: Annotated[
        str | None, Meta(description="the job's project, if the subject is a job")
    ] = None


class AttentionItem(Struct, frozen=True, kw_only=True):
    """A problem that needs attention, with advice on how to resolve it."""

    kind: Annotated[
        str,
        Meta(
            description="job_failed, job_not_recovering, job_stalled, job_waits_for_data, job_not_finite, "
            "job_anomaly, job_not_stored, or a check of the diagnosis, such as disks; more may be added"
        ),
    ]
    severity: Annotated[
        Severity, Meta(description="error: something is failing; warning: something may fail soon")
    ]
    subject: AttentionSubject
    problem: str
    advice: Annotated[str, Meta(description="suggested fix")]
    since: Annotated[
        Timestamp | None, Meta(description="when the problem started; null if unknown")
    ] = None


class AttentionList(Struct, frozen=True, kw_only=True):
    """The problems that need attention. Errors come before warnings, and newer problems before older ones."""

    items: list[AttentionItem]
    omitted: Annotated[
        dict[str, int],
        Meta(description=f"number of items omitted after the first {MAX_OF_A_KIND}, by kind"),
    ]
    cluster_checked: Annotated[
        bool, Meta(description="whether the diagnosis is included: only for admins of the cluster")
    ]


class Trouble(Struct, frozen=True):
    """An unformatted candidate for an ``AttentionItem``. Only the few that get listed are formatted."""

    kind: str
    severity: Severity
    about: Job | str | None
    """The affected job, the name of the affected node, or None for the cluster."""
    problem: str
    advice: str
    since: float | None = None


def attention_list(troubles: Iterable[Trouble], *, cluster_checked: bool) -> AttentionList:
    """Sort problems by severity and recency, and list up to ``MAX_OF_A_KIND`` of each type."""
    counts: Counter[str] = Counter()
    items = []
    for trouble in sorted(
        troubles, key=lambda trouble: (trouble.severity != "error", -(trouble.since or 9e99))
    ):
        counts[trouble.kind] += 1
        if counts[trouble.kind] <= MAX_OF_A_KIND:
            items.append(_item(trouble))
    omitted = {kind: n - MAX_OF_A_KIND for kind, n in counts.items() if n > MAX_OF_A_KIND}
    return AttentionList(items=items, omitted=omitted, cluster_checked=cluster_checked)


def _item(trouble: Trouble) -> AttentionItem:
    about, problem = trouble.about, trouble.problem
    if isinstance(about, Job):
        subject = AttentionSubject(
            type="job", id=about.job_id, name=about.name, project=about.project
        )
    else:
        name = about or ""
        subject = AttentionSubject(type="node" if about else "cluster", id=name, name=name)
    problem = shortened(problem, MAX_PROBLEM_BYTES)
    return AttentionItem(
        kind=trouble.kind,
        severity=trouble.severity,
        subject=subject,
        problem=problem,
        advice=trouble.advice.replace("{job}", subject.id)
        if isinstance(about, Job)
        else trouble.advice,
        since=timestamp_or_none(trouble.since),
    )


def of_cluster(found: Diagnosis, state: ClusterState, now: float) -> Iterator[Trouble]:
    """Yield the errors and warnings of the cluster diagnosis ``found``, except a new cluster's missing backup."""
    is_new = not any(job.created_at < now - WORTH_A_BACKUP_S for job in state.jobs.values())
    for check, findings in found.checks.items():
        if check == "backup" and state.last_backup is None and is_new:
            continue
        for finding in findings:
            if finding.severity != "note":
                yield Trouble(
                    check, finding.severity, finding.node, finding.problem, finding.advice
                )


def of_nodes_for_member(state: ClusterState, caller: Caller) -> Iterator[Trouble]:
    """Yield a warning for each node that is excluded for the caller's projects. This is for non-admins."""
    for name, node in sorted(state.nodes.items()):
        if aside := set_aside_view(node, caller):
            problem = f"it is {aside.reason.partition('. ')[0]}"
            advice = (
                "These jobs run on other nodes meanwhile. Tell an administrator of the cluster."
            )
            yield Trouble("nodes", "warning", name, problem, advice)


def of_jobs(
    state: ClusterState,
    observed: Mapping[str, ObservedNode],
    *,
    now: float,
    failed_within_s: float,
) -> Iterator[Trouble]:
    """Yield the problems of all jobs in one pass: at most one about each job's run and one about its files."""
    ranks: defaultdict[tuple[str, int], list[tuple[WorkerFact, float]]] = defaultdict(list)
    for node in observed.values():
        if node.age_s <= SILENT_S:
            for fact in node.report.workers:
                # Both times come from that node's clock, so skew does not matter.
                ranks[fact.job_id, fact.generation].append((fact, node.report.at - fact.step_at))
    for job in state.jobs.values():
        if job.unstored and (trouble := _not_stored(job, now, failed_within_s)):
            yield trouble
        if job.status is JobStatus.FAILED:
            if (ended := job.finished_at or job.changed_at) >= now - failed_within_s:
                advice = "'distroml incidents {job}' and 'distroml logs {job}' show more."
                yield Trouble("job_failed", "error", job, job.reason, advice, ended)
        elif (
            job.status not in TERMINAL
            and job.status not in WITHOUT_SLOTS
            and job.training_generation
        ):
            job_ranks = ranks.get((job.job_id, job.training_generation.number), [])
            if (
                trouble := _not_recovering(job, now)
                or _not_training(job, job_ranks, now)
                or _anomaly(job, now)
            ):
                yield trouble


def _not_stored(job: Job, now: float, ended_within_s: float) -> Trouble | None:
    """Return the problem of a job whose files are not durably stored.

    Return None if their upload is merely in progress, or if the job finished more than ``ended_within_s`` ago and no
    longer tries to store them.
    """
    first = job.unstored[0]
    if not first.problem and now - first.since < STALLED_S:
        return None
    if job.terminal and not job.is_storing:
        if (job.finished_at or job.changed_at) < now - ended_within_s:
            return None
        advice = "'distroml storage list' shows what has stayed on the node."
    elif first.kind is UnstoredKind.LOST or first.kind.is_limit:
        advice = "Nothing retries them. 'distroml logs {job}' says where they were written."
    else:
        advice = (
            "Bring the store or the node back, or free space there. Storing continues by itself."
        )
    severity: Severity = "error" if job.waits_for_store else "warning"
    return Trouble("job_not_stored", severity, job, job.unstored_text, advice, first.since)


def _not_recovering(job: Job, now: float) -> Trouble | None:
    if job.status not in (JobStatus.RECOVERING, JobStatus.STARTING) or not job.incidents:
        return None
    last = job.incidents[-1]
    waited_s = now - last.decided_at
    # A job that was paused and readmitted since the failure is starting normally.
    if last.recovered_at or last.decided_at < (job.admitted_at or 0) or waited_s < LONG_WAIT_S:
        return None
    return Trouble(
        "job_not_recovering",
        "error" if waited_s >= NOT_RECOVERING_S else "warning",
        job,
        f"it has not trained since a failure: {last.reason}",
        "'distroml job {job}' says what it waits for. Bring nodes back, or pause a less important job.",
        last.decided_at,
    )


def _anomaly(job: Job, now: float) -> Trouble | None:
    """Return a warning if the job had a recent anomaly, or must compute every step twice on a faulty host."""
    if audits_everything(job):
        problem = "it cannot run without a host that miscalculates, so each step is computed twice"
        advice = "Add a node or free slots. 'distroml incidents {job}' names the host."
        return Trouble("job_anomaly", "warning", job, problem, advice)
    anomalies = [incident for incident in job.all_incidents if incident.cause.kind in ANOMALIES]
    if not anomalies or anomalies[-1].observed_at < now - RECENT_ANOMALY_S:
        return None
    advice = "The job goes on. 'distroml incidents {job}' lists all that was found."
    return Trouble(
        "job_anomaly", "warning", job, anomalies[-1].reason, advice, anomalies[-1].observed_at
    )


def _not_training(job: Job, ranks: list[tuple[WorkerFact, float]], now: float) -> Trouble | None:
    facts = [fact for fact, _ in ranks]
    waiter = max(filter(waits_for_data, facts), key=lambda fact: fact.data_waiting_s, default=None)
    if waiter and waiter.data_waiting_s >= LONG_WAIT_S:
        cause = waiter.data_problem or "its store is slow"
        problem = f"rank {waiter.rank} waits for its dataset: {cause}"
        advice = "Check the dataset's store. The job continues by itself once the data arrives."
        since = now - waiter.data_waiting_s
        return Trouble("job_waits_for_data", "warning", job, problem, advice, since)
    # A script that reports no steps stays at 0.
    stalls_s = [still_s for f, still_s in ranks if f.phase is WorkerPhase.TRAINING and f.step_at]
    step = max((fact.step for fact in facts), default=0)
    if step and stalls_s and min(stalls_s) >= STALLED_S:
        problem = f"no rank has completed a step since step {step:,}"
        advice = "A long evaluation is harmless. 'distroml stacks {job}' shows what its ranks do."
        return Trouble("job_stalled", "warning", job, problem, advice, now - min(stalls_s))
    if bad_step := first_not_finite(facts):
        problem = f"its loss was NaN or infinite at step {bad_step:,}"
        advice = "If it has not recovered, stop it and continue from an earlier checkpoint."
        return Trouble("job_not_finite", "warning", job, problem, advice)
    return None

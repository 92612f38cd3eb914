"""Handlers that manage webhooks and their queues of notifications."""

from __future__ import annotations

from collections.abc import Iterable
from itertools import islice
from typing import Final

from msgspec.structs import replace

from distroml.consensus.handlers.change import Change, Context, Handlers, Refused, find_job
from distroml.consensus.state import ClusterState
from distroml.model import Job, JobStatus
from distroml.model.commands import webhooks as c
from distroml.model.webhooks import (
    LEASE_S,
    MAX_ATTEMPTS,
    RETRY_AFTER_S,
    TEST_EVENT,
    USUAL_OCCASIONS,
    Delivery,
    DeliveryStatus,
    JobNews,
    Occasion,
    Outbox,
    Webhook,
    ping_id_at,
    webhook_id_at,
)

MAX_ALLOWED = 256
MAX_WEBHOOKS = 100
"""The maximum number of webhooks. This and the next two limits apply per project."""
MAX_PENDING = 2000
MAX_ENDED = 100
MAX_METRICS = 16
MAX_REASON_CHARACTERS = 500

_PERHAPS_AGAIN: Final = (
    "the cluster was restored or revived, so an end of this job may have been told before"
)
_ENDS: Final = {
    JobStatus.COMPLETED: Occasion.COMPLETED,
    JobStatus.FAILED: Occasion.FAILED,
    JobStatus.CANCELLED: Occasion.CANCELLED,
}


# --- what other commands cause -----------------------------------------------------------------------------------


def announced(before: ClusterState, context: Context, change: Change) -> ClusterState:
    """Return the state after ``change``, with the webhook notifications it triggers queued."""
    state = change.state
    for job_id in dict.fromkeys(event.job_id for event in change.events if event.job_id):
        earlier, job = before.jobs.get(job_id), state.jobs.get(job_id)
        if earlier and job and _has_anomaly_to_tell(earlier, job):
            state = _announce(state, context, job, Occasion.ANOMALY)
        if earlier and job and (occasion := _occasion(earlier, job)):
            state = _announce(state, context, job, occasion)
    return state


def without_webhooks_of(state: ClusterState, project: str) -> ClusterState:
    """Drop a project's outbox, so that a later project of that name inherits nothing."""
    outboxes = {
        name: outbox for name, outbox in state.notifications.outboxes.items() if name != project
    }
    return replace(state, notifications=replace(state.notifications, outboxes=outboxes))


def _occasion(earlier: Job, job: Job) -> Occasion | None:
    if job.terminal:
        return None if earlier.terminal else _ENDS[job.status]
    return Occasion.RECOVERED if _is_unrecovered(earlier) and not _is_unrecovered(job) else None


def _has_anomaly_to_tell(earlier: Job, job: Job) -> bool:
    """Return whether a job has a new anomaly that warrants a notification.

    Only the first ten of each type do, then the 100th, the 1000th and so on, so that a flood cannot displace other
    notifications.
    """
    before = earlier.health.counts
    grown = (count for kind, count in job.health.counts.items() if count > before.get(kind, 0))
    return any(count <= 10 or str(count).rstrip("0") == "1" for count in grown)


def _is_unrecovered(job: Job) -> bool:
    return bool(job.incidents) and job.incidents[-1].recovered_at is None


def _announce(state: ClusterState, context: Context, job: Job, occasion: Occasion) -> ClusterState:
    outbox = state.notifications.of(job.project)
    if not outbox.webhooks and job.spec.webhook is None:
        return state
    # By URL, so that a receiver which is named twice is notified once.
    receivers: dict[str, str | None] = {
        webhook.url: webhook_id
        for webhook_id, webhook in outbox.webhooks.items()
        if occasion in webhook.events and webhook.job_id in (None, job.job_id)
    }
    if job.spec.webhook is not None and occasion in USUAL_OCCASIONS:
        receivers[job.spec.webhook] = None
    news, suffix = _summary(job, occasion), "-anomaly" * (occasion is Occasion.ANOMALY)
    if job.terminal and state.refoundings and job.submit_index < state.refoundings[-1].index:
        news = replace(news, reason=f"{news.reason} ({_PERHAPS_AGAIN})")
    outbox = _queued(
        outbox,
        (
            Delivery(
                delivery_id=f"{job.job_id}-{context.index}-{number}{suffix}",
                webhook_id=webhook_id,
                url=url,
                event=occasion.value,
                job=news,
                created_at=context.at,
                due_at=0.0,
            )
            for number, (url, webhook_id) in enumerate(receivers.items())
        ),
    )
    if job.terminal and occasion is not Occasion.ANOMALY:
        remaining = {
            key: webhook for key, webhook in outbox.webhooks.items() if webhook.job_id != job.job_id
        }
        outbox = replace(outbox, webhooks=remaining)
    return _with(state, job.project, outbox).state


def _summary(job: Job, occasion: Occasion) -> JobNews:
    if occasion is Occasion.ANOMALY:
        reason, step = job.all_incidents[-1].reason, job.all_incidents[-1].cause.step
    elif job.terminal:
        reason, step = job.reason, job.result.step if job.result else None
    else:
        reason, step = job.incidents[-1].reason, job.incidents[-1].resume_step
    return JobNews(
        job_id=job.job_id,
        run_id=job.run_id,
        name=job.name,
        project=job.project,
        status=job.status.value,
        outcome=job.outcome,
        reason=reason[:MAX_REASON_CHARACTERS],
        step=step,
        restarts=job.restarts,
        metrics=dict(islice(job.result.metrics.items(), MAX_METRICS)) if job.result else {},
    )


# --- what clients ask for ----------------------------------------------------------------------------------------


def _allow(state: ClusterState, context: Context, command: c.AllowWebhooks) -> Change:
    current = state.notifications.allowed
    if unknown := [destination for destination in command.remove if destination not in current]:
        raise Refused(
            "conflict",
            f"'{unknown[0]}' is not on the list of allowed destinations, which has: {', '.join(current) or 'nothing'}.",
        )
    allowed = tuple(sorted({*current, *command.add} - {*command.remove}))
    if len(allowed) > MAX_ALLOWED:
        raise Refused(
            "conflict",
            f"At most {MAX_ALLOWED} destinations can be allowed; use networks or '*.domain'.",
        )
    return Change(replace(state, notifications=replace(state.notifications, allowed=allowed)))


def _add(state: ClusterState, context: Context, command: c.AddWebhook) -> Change:
    outbox = _outbox(state, command.project)
    if command.webhook.job_id is not None:
        job = find_job(state, command.webhook.job_id)
        if job.terminal:
            raise Refused(
                "conflict", f"Job '{job.job_id}' is {job.status}; nothing more will happen to it."
            )
    if len(outbox.webhooks) >= MAX_WEBHOOKS:
        raise Refused(
            "conflict",
            f"Project '{command.project}' has {MAX_WEBHOOKS} webhooks, which is the limit. Remove one, or name the "
            "receiver in the field 'webhook' of a job's specification.",
        )
    webhooks = {**outbox.webhooks, webhook_id_at(context.index): command.webhook}
    return _with(state, command.project, replace(outbox, webhooks=webhooks))


def _remove(state: ClusterState, context: Context, command: c.RemoveWebhook) -> Change:
    outbox, gone = state.notifications.of(command.project), command.webhook_id
    _webhook(outbox, gone)
    unsent = [delivery for delivery in outbox.pending.values() if delivery.webhook_id == gone]
    outbox = _ended(outbox, unsent, DeliveryStatus.FAILED, "its webhook was removed")
    remaining = {key: webhook for key, webhook in outbox.webhooks.items() if key != gone}
    return _with(state, command.project, replace(outbox, webhooks=remaining))


def _ping(state: ClusterState, context: Context, command: c.PingWebhook) -> Change:
    outbox = state.notifications.of(command.project)
    delivery = Delivery(
        delivery_id=ping_id_at(context.index),
        webhook_id=command.webhook_id,
        url=_webhook(outbox, command.webhook_id).url,
        event=TEST_EVENT,
        job=None,
        created_at=context.at,
        due_at=0.0,
    )
    return _with(state, command.project, _queued(outbox, [delivery]))


def _set_secret(state: ClusterState, context: Context, command: c.SetWebhookSecret) -> Change:
    outbox = _outbox(state, command.project)
    if outbox.secret and not command.rotate:
        return Change(state)
    outbox = replace(outbox, secret=command.secret, old_secret=outbox.secret, rotated_at=context.at)
    return _with(state, command.project, outbox)


# --- what the sender reports -------------------------------------------------------------------------------------


def _begin(state: ClusterState, context: Context, command: c.BeginDelivery) -> Change:
    outbox = _outbox(state, command.project)
    delivery = outbox.pending.get(command.delivery_id)
    if delivery is None or delivery.attempts + 1 != command.attempt:
        raise Refused("conflict", f"attempt {command.attempt} of '{command.delivery_id}' is taken")
    begun = replace(delivery, attempts=command.attempt, due_at=context.at + LEASE_S)
    return _with(state, command.project, _queued(outbox, [begun]))


def _end(state: ClusterState, context: Context, command: c.EndDelivery) -> Change:
    outbox, status = _outbox(state, command.project), command.status
    delivery = outbox.pending.get(command.delivery_id)
    # Accept a successful delivery however late it is reported.
    if delivery is None or (
        delivery.attempts != command.attempt and status is not DeliveryStatus.DELIVERED
    ):
        raise Refused("conflict", f"attempt {command.attempt} of '{command.delivery_id}' is over")
    if status is DeliveryStatus.PENDING and (
        delivery.attempts >= MAX_ATTEMPTS or delivery.event == TEST_EVENT
    ):
        status = DeliveryStatus.FAILED
    if status is not DeliveryStatus.PENDING:
        return _with(state, command.project, _ended(outbox, [delivery], status, command.result))
    pause_s = max(
        RETRY_AFTER_S[delivery.attempts - 1], min(command.retry_after_s, RETRY_AFTER_S[-1])
    )
    again = replace(delivery, due_at=context.at + pause_s, result=command.result)
    return _with(state, command.project, _queued(outbox, [again]))


# --- shared ------------------------------------------------------------------------------------------------------


def _outbox(state: ClusterState, project: str) -> Outbox:
    if state.project(project) is None:
        raise Refused("not-found", f"There is no project '{project}'.")
    return state.notifications.of(project)


def _webhook(outbox: Outbox, webhook_id: str) -> Webhook:
    if webhook_id not in outbox.webhooks:
        raise Refused(
            "not-found", f"There is no webhook '{webhook_id}'; 'distroml webhook ls' lists them."
        )
    return outbox.webhooks[webhook_id]


def _queued(outbox: Outbox, deliveries: Iterable[Delivery]) -> Outbox:
    """Add or update pending deliveries. Beyond ``MAX_PENDING``, the oldest are marked as failed."""
    pending = outbox.pending | {delivery.delivery_id: delivery for delivery in deliveries}
    oldest = list(islice(pending.values(), max(0, len(pending) - MAX_PENDING)))
    result = f"given up for newer ones: {MAX_PENDING} were waiting"
    return _ended(replace(outbox, pending=pending), oldest, DeliveryStatus.FAILED, result)


def _ended(
    outbox: Outbox, deliveries: list[Delivery], status: DeliveryStatus, result: str
) -> Outbox:
    pending = outbox.pending.copy()
    ended = [
        replace(pending.pop(delivery.delivery_id), status=status, result=result)
        for delivery in deliveries
    ]
    return replace(outbox, pending=pending, ended=(*outbox.ended, *ended)[-MAX_ENDED:])


def _with(state: ClusterState, project: str, outbox: Outbox) -> Change:
    outboxes = {**state.notifications.outboxes, project: outbox}
    return Change(replace(state, notifications=replace(state.notifications, outboxes=outboxes)))


HANDLERS: Final[Handlers] = {
    c.AllowWebhooks: _allow,
    c.AddWebhook: _add,
    c.RemoveWebhook: _remove,
    c.PingWebhook: _ping,
    c.SetWebhookSecret: _set_secret,
    c.BeginDelivery: _begin,
    c.EndDelivery: _end,
}

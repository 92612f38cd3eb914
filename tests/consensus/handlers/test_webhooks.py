"""Which notifications the log makes, and how attempts end them."""

import pytest
from hypothesis import strategies as st

from distroml.consensus.handlers import webhooks
from distroml.consensus.state import decode_state, encode_state
from distroml.model import JobStatus
from distroml.model import commands as c
from distroml.model.commands import webhooks as w
from distroml.model.webhooks import (
    LEASE_S,
    MAX_ATTEMPTS,
    OLD_SECRET_S,
    DeliveryStatus,
    Occasion,
    Webhook,
    webhook_id_at,
)
from distroml.runtime.integrations.webhooks.notifier import due
from tests.builders import Log, fail, form, members, running, submit
from tests.consensus.handlers.test_anomalies import record
from tests.consensus.handlers.test_anomalies import running as training

URL, OTHER = "https://a.example/x", "https://b.example/x"

_PROJECT = st.sampled_from(["default", "unknown"])
_HOOK = {"project": _PROJECT, "webhook_id": st.integers(1, 9).map(webhook_id_at)}
_ATTEMPT = {
    "project": _PROJECT,
    "delivery_id": st.integers(1, 9).map("test-{}".format),
    "attempt": st.integers(0, 2),
}
WEBHOOK_COMMANDS = st.one_of(
    st.just(w.AllowWebhooks(add=("a.example",))),
    st.builds(w.AddWebhook, project=_PROJECT, webhook=st.just(Webhook(url=URL))),
    st.builds(w.RemoveWebhook, **_HOOK),
    st.builds(w.PingWebhook, **_HOOK),
    st.builds(w.SetWebhookSecret, project=_PROJECT, secret=st.just("s"), rotate=st.booleans()),
    st.builds(w.BeginDelivery, **_ATTEMPT),
    st.builds(
        w.EndDelivery, **_ATTEMPT, status=st.sampled_from(DeliveryStatus), result=st.just("r")
    ),
)


def outbox(log):
    return log.state.notifications.of("default")


def told(log):
    return [(one.url, one.event) for one in outbox(log).pending.values()]


def add(log, url=URL, **fields):
    return webhook_id_at(
        log.ok(w.AddWebhook(project="default", webhook=Webhook(url=url, **fields))).outcome.index
    )


def cancelled(log, job_id="job-1", **fields):
    log.ok(submit(job_id, **fields))
    log.ok(c.CancelJob(job_id=job_id, reason="r"))
    return log


def attempt(log, number):
    return {"project": "default", "delivery_id": next(iter(outbox(log).pending)), "attempt": number}


@pytest.mark.parametrize("end", [JobStatus.COMPLETED, JobStatus.FAILED, JobStatus.CANCELLED])
def test_a_recovery_and_the_end_are_told_once_and_in_order_even_if_the_job_is_removed(end):
    log = running(Log(), webhook=URL)
    log.ok(fail("job-1", 1))
    log.ok(form("job-1", 2, members("a", "b")))
    assert told(log) == []
    log.ok(c.MarkRunning(job_id="job-1", generation=2, total_steps=9))
    log.ok(c.MarkStepped(job_id="job-1", generation=2, stepped_at=9.0))
    log.ok(c.FinishRun(job_id="job-1", generation=2, status=end, reason="r"))
    log.ok(c.CancelJob(job_id="job-1", reason="again", if_active=True))
    log.ok(c.RemoveJob(job_id="job-1"))
    log.state = decode_state(encode_state(log.state))
    assert told(log) == [(URL, "job.recovered"), (URL, f"job.{end.lower()}")]
    assert [one.event for one in due(outbox(log), (), 99.0)] == ["job.recovered"]


def test_receivers_hear_what_they_asked_for_and_once_if_named_twice():
    log = Log()
    log.ok(submit("job-2"))
    lasting = [add(log), add(log, OTHER, events=(Occasion.FAILED,))]
    add(log, OTHER, job_id="job-2")
    assert told(cancelled(log, webhook=URL)) == [(URL, "job.cancelled")]
    log.ok(c.CancelJob(job_id="job-2", reason="r"))
    assert told(log)[1:] == [(URL, "job.cancelled"), (OTHER, "job.cancelled")]
    assert list(outbox(log).webhooks) == lasting


def test_an_attempt_belongs_to_one_node_until_its_lease_is_over():
    log = cancelled(Log(), webhook=URL)
    log.ok(w.BeginDelivery(**attempt(log, 1)), at=100.0)
    assert log(w.BeginDelivery(**attempt(log, 1))).outcome.error
    assert not list(due(outbox(log), (), 99.0 + LEASE_S))
    assert list(due(outbox(log), (), 100.0 + LEASE_S))
    log.ok(w.BeginDelivery(**attempt(log, 2)))
    assert log(
        w.EndDelivery(**attempt(log, 1), status=DeliveryStatus.FAILED, result="late")
    ).outcome.error
    log.ok(w.EndDelivery(**attempt(log, 1), status=DeliveryStatus.DELIVERED, result="late"))
    assert told(log) == []


def test_delivery_is_abandoned_after_about_a_day():
    log = cancelled(Log(), webhook=URL)
    for number in range(1, MAX_ATTEMPTS + 1):
        (one,) = outbox(log).pending.values()
        log.ok(w.BeginDelivery(**attempt(log, number)), one.due_at)
        log.ok(
            w.EndDelivery(**attempt(log, number), status=DeliveryStatus.PENDING, result="500"),
            one.due_at,
        )
    assert round(one.due_at / 3600) == 24
    assert [(one.status, one.result) for one in outbox(log).ended] == [("FAILED", "500")]


def test_the_oldest_make_room_and_a_removed_webhook_hears_no_more(monkeypatch):
    monkeypatch.setattr(webhooks, "MAX_PENDING", 2)
    log = Log()
    hook = add(log)
    for number in "123":
        cancelled(log, f"job-{number}")
    assert [one.job.job_id for one in outbox(log).ended] == ["job-1"]
    log.ok(w.RemoveWebhook(project="default", webhook_id=hook))
    assert told(cancelled(log, "job-4")) == []


def test_a_secret_stays_until_it_is_rotated_and_then_for_a_day():
    log = Log()
    for secret, rotate in (("first", False), ("ignored", False), ("second", True)):
        log.ok(w.SetWebhookSecret(project="default", secret=secret, rotate=rotate), at=0.0)
    assert outbox(log).secrets_at(1.0) == ("second", "first")
    assert outbox(log).secrets_at(OLD_SECRET_S) == ("second",)


def test_anomalies_go_only_to_those_who_ask_and_a_flood_is_thinned():
    log = training(webhook="https://example.org/own")
    add(log)
    add(log, f"{URL}/health", events=(Occasion.ANOMALY,))
    for step in range(1, 121):
        log.ok(record(step))
    sent = [(one.url, one.event, one.job.step) for one in outbox(log).pending.values()]
    assert sent == [(f"{URL}/health", "job.anomaly", step) for step in (*range(1, 11), 100)]


def test_older_nodes_are_spared_a_webhook_for_anomalies():
    asked = w.AddWebhook(project="default", webhook=Webhook(url=URL, events=(Occasion.ANOMALY,)))
    assert Log(level=14)(asked).outcome.error == "not-built"

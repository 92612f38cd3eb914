"""Notifications on their way to a real receiver."""

import time

import pytest
import standardwebhooks

from distroml.model.commands import CancelJob
from distroml.model.commands.webhooks import AllowWebhooks, BeginDelivery
from distroml.model.webhooks import LEASE_S
from distroml.runtime.integrations.webhooks.message import new_secret
from distroml.runtime.integrations.webhooks.notifier import Notifier
from distroml.runtime.integrations.webhooks.posting import post
from tests.builders import Log, submit
from tests.consensus.live import until
from tests.runtime.integrations.webhooks.receiver import receiving

SECRET = new_secret()


@pytest.fixture
async def receiver():
    async with receiving() as one:
        yield one


def queued(url, log=None):
    log = log or Log()
    log.ok(submit(webhook=url))
    log.ok(CancelJob(job_id="job-1", reason="enough"))
    (delivery,) = log.state.notifications.of("default").pending.values()
    return delivery


async def test_the_reference_library_accepts_each_signature_and_no_other(receiver):
    old = new_secret()
    attempt = await post(queued(receiver.url), [SECRET, old], [receiver.address])
    assert attempt.status == "DELIVERED"
    ((body, headers, _),) = receiver.heard
    for secret in (SECRET, old):
        told = standardwebhooks.Webhook(secret).verify(body, headers)
        assert told["text"] == "Job job (job-1) is CANCELLED: enough"
    with pytest.raises(standardwebhooks.WebhookVerificationError):
        standardwebhooks.Webhook(new_secret()).verify(body, headers)


@pytest.mark.parametrize(
    ("status", "retry_after", "then", "pause_s"),
    [
        (500, "", "PENDING", 0),
        (429, "90", "PENDING", 90),
        (503, "soon", "PENDING", 0),
        (410, "", "FAILED", 0),
        (307, "", "PENDING", 0),
    ],
)
async def test_the_answer_decides_about_another_attempt(
    receiver, status, retry_after, then, pause_s
):
    receiver.status, receiver.headers = (
        status,
        {"Retry-After": retry_after, "Location": receiver.url},
    )
    attempt = await post(queued(receiver.url), [SECRET], [receiver.address])
    assert (attempt.status, attempt.retry_after_s, len(receiver.heard)) == (then, pause_s, 1)


async def test_an_allowed_name_that_leads_inside_is_not_connected_to(receiver):
    delivery = queued(f"http://localhost:{receiver.port}/")
    assert "not a public address" in (await post(delivery, [SECRET], ["*"])).result
    assert not receiver.heard
    assert (await post(delivery, [SECRET], ["*", receiver.address])).status == "DELIVERED"


async def test_what_is_allowed_no_longer_is_given_up(receiver):
    assert (await post(queued(receiver.url), [SECRET], [])).status == "FAILED"
    assert not receiver.heard


async def test_a_silent_receiver_and_one_without_tls_are_named_as_such(receiver):
    receiver.may_answer.clear()
    silent = await post(queued(receiver.url), [SECRET], [receiver.address], timeout_s=0.05)
    assert silent[:2] == ("PENDING", "no response within 0.05 s")
    plain = await post(queued(f"https://{receiver.address}/"), [SECRET], [receiver.address])
    assert plain[:2] == ("PENDING", "the TLS handshake failed")


@pytest.mark.parametrize("after_a_death", [False, True])
async def test_two_nodes_that_believe_they_lead_tell_it_once(receiver, after_a_death):
    log = Log()
    log.ok(AllowWebhooks(add=(receiver.address,)))
    name = queued(receiver.url, log).delivery_id
    if after_a_death:
        log.ok(BeginDelivery(project="default", delivery_id=name, attempt=1), time.time() - LEASE_S)

    async def propose(command, timeout_s):
        return log(command, time.time()).outcome

    both = [
        Notifier(state=lambda: log.state, leads=lambda: True, propose=propose, clock=time.time)
        for _ in "ab"
    ]
    for one in both:
        one.start()
    try:
        await until(lambda: log.state.notifications.of("default").ended, "the delivery")
    finally:
        for one in both:
            await one.stop()
    assert [headers["webhook-id"] for _, headers, _ in receiver.heard] == [name]

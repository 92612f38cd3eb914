"""The leader's loop that delivers pending webhook notifications.

Each attempt is recorded in the Raft log before it starts, and its result afterwards, so a change of leader causes no
duplicates. A delivered notification is sent again, with the same id, only if the result of its attempt is lost.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections import Counter
from collections.abc import Awaitable, Callable, Collection, Iterator
from itertools import islice

from distroml.common.wakeups import pause
from distroml.consensus.state import ClusterState
from distroml.errors import DistroMLError
from distroml.model.commands import AnyCommand, Outcome
from distroml.model.commands.webhooks import BeginDelivery, EndDelivery, SetWebhookSecret
from distroml.model.webhooks import ANSWER_TIMEOUT_S, LEASE_S, Delivery, DeliveryStatus, Outbox
from distroml.runtime.integrations.webhooks.destinations import redact_url
from distroml.runtime.integrations.webhooks.message import new_secret
from distroml.runtime.integrations.webhooks.posting import post

POLL_INTERVAL_S = 0.5
MAX_SENDING = 64
MAX_SENDING_PER_PROJECT = 8
"""The limit on concurrent deliveries per project, so that its unresponsive receivers block no others."""
BEGIN_TIMEOUT_S = (LEASE_S - ANSWER_TIMEOUT_S) / 2
"""The timeout for recording an attempt's start, short enough that the attempt finishes within its lease."""
END_TIMEOUT_S = 60.0
STOP_GRACE_S = 2.0

_log = logging.getLogger(__name__)


def due(outbox: Outbox, sending: Collection[str], now: float) -> Iterator[Delivery]:
    """Yield the deliveries that may be attempted now: only the oldest per receiver and job, to preserve order.

    ``sending`` holds the ids of the deliveries that are already in flight.
    """
    seen_queues: set[tuple[str, str]] = set()
    for delivery in outbox.pending.values():
        queue = (delivery.url, delivery.job.job_id if delivery.job else delivery.delivery_id)
        if (
            queue not in seen_queues
            and delivery.due_at <= now
            and delivery.delivery_id not in sending
        ):
            yield delivery
        seen_queues.add(queue)


class Notifier:
    """Delivers webhook notifications. It runs on every node but starts attempts only on the leader."""

    def __init__(
        self,
        *,
        state: Callable[[], ClusterState],
        leads: Callable[[], bool],
        propose: Callable[[AnyCommand, float], Awaitable[Outcome]],
        clock: Callable[[], float],
    ) -> None:
        self._state = state
        self._leads = leads
        self._propose = propose
        self._clock = clock
        self._sending: dict[str, asyncio.Task[None]] = {}
        self.task: asyncio.Task[None] | None = None
        self.counts = Counter(delivered=0, failed=0)
        """The numbers of successful and failed attempts by this node."""

    def start(self) -> None:
        """Start the background task that polls for due notifications."""
        self.task = asyncio.create_task(self._run(), name="notifier")

    async def stop(self) -> None:
        """Stop polling, and give in-flight attempts ``STOP_GRACE_S`` to record their results and avoid a resend."""
        if self.task is not None:
            self.task.cancel()
        if attempts := set(self._sending.values()):
            await asyncio.wait(attempts, timeout=STOP_GRACE_S)
            for attempt in attempts:
                attempt.cancel()
            await asyncio.wait(attempts)

    async def _run(self) -> None:
        while True:
            await pause(POLL_INTERVAL_S)
            if self._leads() and self._state().may_act_outside:
                for project, outbox in self._state().notifications.outboxes.items():
                    self._begin_due(project, outbox)

    def _begin_due(self, project: str, outbox: Outbox) -> None:
        in_flight = sum(delivery_id in outbox.pending for delivery_id in self._sending)
        capacity = min(MAX_SENDING_PER_PROJECT - in_flight, MAX_SENDING - len(self._sending))
        for delivery in islice(due(outbox, self._sending, self._clock()), capacity):
            self._sending[delivery.delivery_id] = asyncio.create_task(self._send(project, delivery))

    async def _send(self, project: str, delivery: Delivery) -> None:
        try:
            # Without a quorum, the delivery stays pending and is retried later.
            with contextlib.suppress(DistroMLError):
                await self._attempt(project, delivery)
        finally:
            del self._sending[delivery.delivery_id]

    async def _attempt(self, project: str, delivery: Delivery) -> None:
        if not self._state().notifications.of(project).secret:
            await self._propose(
                SetWebhookSecret(project=project, secret=new_secret()), BEGIN_TIMEOUT_S
            )
        name, number = delivery.delivery_id, delivery.attempts + 1
        begin = BeginDelivery(project=project, delivery_id=name, attempt=number)
        if (await self._propose(begin, BEGIN_TIMEOUT_S)).error:
            return
        current = self._state().notifications
        attempt = await post(
            delivery, current.of(project).secrets_at(self._clock()), current.allowed
        )
        if attempt.status is DeliveryStatus.DELIVERED:
            self.counts["delivered"] += 1
        else:
            self.counts["failed"] += 1
            _log.warning(
                "notification %s to %s, attempt %d: %s",
                name,
                redact_url(delivery.url),
                number,
                attempt.result,
            )
        end = EndDelivery(project=project, delivery_id=name, attempt=number, **attempt._asdict())
        await self._propose(end, END_TIMEOUT_S)

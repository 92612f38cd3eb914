"""Receiving in the background neither excuses a stage that hangs nor outlasts an abort."""

from __future__ import annotations

import threading
import time

import pytest
import torch
from torch import Tensor

from distroml.runtime.training.communication.backends import gloo
from distroml.runtime.training.communication.backends.gloo import RankGroup
from distroml.runtime.training.communication.rendezvous import CollectiveBroken
from distroml.runtime.training.strategies.mesh.pipeline.messages import Mailbox
from distroml.runtime.training.strategies.mesh.pipeline.receiver import Receiver, Wait
from tests.runtime.worker.rank_threads import TIMEOUT_S, run_ranks


def test_a_rank_whose_thread_receives_does_not_count_as_waiting() -> None:
    def work(group: RankGroup) -> None:
        values, arrived, marks = torch.zeros(1), threading.Event(), []

        def receive(wait: Wait) -> Tensor | None:
            wait(group.recv_async(values, 0))
            arrived.set()
            return None

        if group.rank == 0:
            group.send(torch.ones(1), 1)
            return
        waiting = group.waiting
        group.waiting = lambda: marks.append("waiting") or waiting()
        Receiver(group, receive).open()
        assert arrived.wait(TIMEOUT_S)
        assert (values.item(), marks) == (1, [])

    run_ranks(2, work)


def test_an_abort_ends_the_wait_for_a_message_that_was_cut_off() -> None:
    group, released = RankGroup(1, 0, 1, "127.0.0.1", lambda *_: None), threading.Event()

    def receive(wait: Wait) -> None:
        while group.blocked_since_s is None and not released.wait(0.001):
            pass
        group.abort("a rank is gone")
        released.wait()

    receiver = Receiver(group, receive)
    receiver.open()
    with pytest.raises(CollectiveBroken, match="a rank is gone"):
        receiver.next()
    released.set()


@pytest.mark.slow
def test_stages_may_compute_for_longer_than_they_may_wait(monkeypatch) -> None:
    monkeypatch.setattr(gloo, "COLLECTIVE_TIMEOUT_S", 10.0)

    def work(group: RankGroup) -> int:
        mailbox, other = Mailbox(group, torch.device("cpu"), None), 1 - group.rank
        mailbox.receive_ahead([other])
        time.sleep(group.timeout_s + 1)
        mailbox.send(("rank",), group.rank, [other])
        received = mailbox.take(("rank",), other)
        mailbox.finish()
        return received

    assert run_ranks(2, work) == [1, 0]


def test_the_wait_for_a_silent_neighbour_is_bounded(monkeypatch) -> None:
    monkeypatch.setattr(gloo, "COLLECTIVE_TIMEOUT_S", 0.01)
    group, released = RankGroup(1, 0, 1, "127.0.0.1", lambda *_: None), threading.Event()

    def receive(wait: Wait) -> None:
        released.wait(TIMEOUT_S)

    receiver = Receiver(group, receive)
    receiver.open()
    with pytest.raises(CollectiveBroken, match="none came within"):
        receiver.next()
    released.set()

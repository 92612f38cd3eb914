"""Rendezvous keys between learners from level 14 on, and the frames that carry them."""

from __future__ import annotations

import os
import struct

import msgspec
import pytest
import zstandard
from msgspec.msgpack import Ext
from msgspec.structs import replace

from distroml.consensus.transport.compression import MAX_CONTENT_BYTES, compressed
from distroml.model.reports import NodeReport, WorkerFact, WorkerPhase
from distroml.runtime.coordinator.monitoring.key_relay import FORGET_S, REPEAT
from distroml.runtime.coordinator.monitoring.report_frames import Keys, content_of
from distroml.runtime.coordinator.monitoring.report_relay import ReportRelay
from tests.builders import Log, fail, form, members, node, submit


class Scene:
    """A leader, a job with a rank on each of ``places``, and the learner ``idle``."""

    def __init__(self, *places, voters=(), script=None):
        self.log, self.now_s, self.leads = Log(), 0.0, True
        self.timers, self.sent = [], []
        self.relay = ReportRelay(
            links=self,
            learners=lambda name: name not in voters,
            leads=lambda: self.leads,
            state=lambda: self.log.state,
            monotonic=lambda: self.now_s,
            later=lambda delay_s, call: self.timers.append(call),
        )
        names = [*dict.fromkeys(places), "idle"]
        for name in names:
            self.log.ok(node(name, slots=8))
        self.log.ok(submit("job-1", workers=len(places), script=script))
        self.log.ok(form("job-1", 1, members(*places)))
        for name in names:
            self.report(name)

    def send(self, peer, channel, frame):
        self.sent.append((peer, frame))

    def report(self, name, keys=None, *, generation=1, **fields):
        """The keys that each learner is sent in response."""
        fact = WorkerFact(
            job_id="job-1", run_id="run-job-1", generation=generation, rank=0,
            phase=WorkerPhase.CONNECTING, rendezvous=keys or {},
        )  # fmt: skip
        report = NodeReport(
            node=name, incarnation=1, sequence=1, at=0.0, slots=8, workers=(fact,),
            applied_index=self.log.state.index,
        )  # fmt: skip
        report, before = replace(report, **fields), len(self.sent)
        self.relay.take(report, msgspec.msgpack.encode(report))
        return self.keys(before)

    def keys(self, since=0):
        found = {}
        for peer, frame in self.sent[since:]:
            if isinstance(content := content_of(frame), Keys):
                found.setdefault(peer, {}).update(content.keys)
        return found


def test_new_keys_of_a_small_job_go_to_its_learners_at_once_and_to_nobody_else():
    scene = Scene("x", "y", "a", voters="a")
    zero, one = {"g1/0": b"zero"}, {"g1/1": b"one"}
    assert scene.report("x", zero) == {"x": zero, "y": zero}
    assert scene.report("x", zero) == {}
    assert scene.report("x", zero | one) == {"x": one, "y": one}
    scene.now_s += 100
    scene.report("idle")
    digest = content_of(scene.sent[-1][1])
    reports = msgspec.msgpack.decode(digest, type=list[NodeReport])
    assert len(reports) == 3
    assert not any(fact.rendezvous for report in reports for fact in report.workers)


def test_keys_are_repeated_ever_more_rarely_while_a_rank_waits():
    scene = Scene("x", "y")
    keys, at_s = {"g1/0": b"zero"}, []
    for second in range(25):
        scene.now_s = float(second)
        if scene.report("x", keys):
            at_s.append(second)
    assert at_s == [0, REPEAT.first_s, 6, 14, 24]


def test_a_learner_gets_the_keys_once_it_knows_the_job():
    scene = Scene("x", "y")
    scene.report("y", applied_index=1)
    keys = {"g1/0": b"zero"}
    assert scene.report("x", keys) == {"x": keys}
    assert scene.report("y", applied_index=2) == {}
    assert scene.report("y") == {"y": keys}
    assert scene.report("y") == {}


def test_only_the_newest_generation_is_served():
    scene = Scene("x", "y")
    assert scene.report("x", {"g2/0": b"early"}, generation=2) == {}
    scene.log.ok(fail("job-1", 1))
    scene.log.ok(form("job-1", 2, members("x", "idle")))
    assert scene.report("y", {"g1/1": b"late"}) == {}
    assert scene.report("x", {"g2/0": b"early"}, generation=2).keys() == {"x", "idle"}


@pytest.mark.parametrize("reason", ["met", "stepped down"])
def test_keys_are_not_kept(reason):
    scene = Scene("x", "y")
    scene.report("x", {"g1/0": b"zero"})
    if reason == "met":
        scene.now_s += FORGET_S
    scene.leads = reason == "met"
    scene.report("x")
    scene.leads = True
    assert scene.report("y", {"g1/1": b"one"})["y"] == {"g1/1": b"one"}


def test_the_keys_of_a_large_job_travel_together_in_a_fraction_of_their_size():
    hosts = [f"h{number}" for number in range(32)]
    scene = Scene(*(host for host in hosts for _ in range(8)))
    scene.sent.clear()
    numbers = struct.pack("<256q", *range(256))
    keys = {f"g1/0/{rank}": os.urandom(32).ljust(150, b"\0") + numbers for rank in range(256)}
    for number, host in enumerate(hosts):
        assert scene.report(host, dict(list(keys.items())[8 * number : 8 * number + 8])) == {}
    (timer,) = scene.timers
    timer()
    assert scene.keys() == dict.fromkeys(hosts, keys)
    plain_bytes = len(hosts) * sum(map(len, keys.values()))
    assert sum(len(frame) for _, frame in scene.sent) < plain_bytes / 20


@pytest.mark.parametrize(
    "frame",
    [
        msgspec.msgpack.encode(Ext(9, b"")),
        msgspec.msgpack.encode(Ext(1, b"not compressed")),
        msgspec.msgpack.encode(Ext(2, b"\x01")),
        compressed(bytes(MAX_CONTENT_BYTES + 1)),
        compressed(bytes(100_000))[:-1],
        msgspec.msgpack.encode(Ext(1, zstandard.compress(compressed(bytes(100_000))))),
    ],
    ids=["unknown", "garbage", "no keys", "too large", "cut", "nested"],
)
def test_a_frame_that_no_node_sends_has_no_content(frame):
    assert content_of(frame) is None


def test_a_script_s_keys_are_repeated_only_to_learners_that_lack_some():
    scene, keys = Scene("x", "y", "a", voters="a", script="python train.py"), {"g1/0": b"zero"}
    assert scene.report("a", keys) == {"x": keys, "y": keys}, "also those of a voter"
    scene.report("y", known_keys=(("run-job-1", 1, 1),))
    scene.now_s += REPEAT.first_s
    assert scene.report("x", {"g1/0": b"zero"}) == {"x": keys}

"""Digests last as long as their snapshot, wherever a rank restarts, and they count as its cost."""

import threading
from types import SimpleNamespace

import pytest
import torch

from distroml.runtime.script.inside.restore.rollback import pace, training
from distroml.runtime.script.inside.restore.rollback.blobs.tensors import State
from distroml.runtime.script.inside.restore.rollback.network.peers import Peers
from distroml.runtime.script.inside.restore.rollback.training import Training
from distroml.runtime.script.inside.restore.rollback.verification import records, verifier
from distroml.runtime.script.inside.restore.rollback.verification.records import Subject
from distroml.runtime.script.inside.state.inventory import Inventory
from tests.launcher.launches import until
from tests.runtime.script.inside.restore.rollback.ranks import on_each

pytestmark = pytest.mark.integration

EVERYTHING = "the last batch, 1 batch of step 5 and the weights after the next step"


@pytest.fixture
def said(monkeypatch):
    lines = []
    monkeypatch.setattr(training, "say", lambda line: "resume" in line and lines.append(line))
    return lines


def train(job, nodes, last, *, every=3, is_lost=True):
    """Make the steps up to ``last`` in a new generation. With the default interval, steps 1 and 4 have snapshots."""

    def steps(one):
        def batch(step):
            return torch.full((2,), step + one.rank_info.rank / 8)

        model = torch.nn.ParameterList([torch.zeros(2)])
        one.recover()
        one.protect(State(Inventory([model], [], names=["model"])))
        if one.label:
            one.verifier.fetched_again("the loader", one.label.step, batch(one.label.step))
        for step in range(one.resume(0) + 1, last + 1):
            one.verifier.fetched("the loader", step, batch(step))
            model[0].data += batch(step)
            one.after(step)
        one._snapshots.wait() if is_lost else one.end()
        return one

    return on_each(steps, on_each(Training, *job.places(nodes), [every] * len(nodes)))


def await_copy(tmp_path, node, rank, step, entries):
    def count():
        paths = (tmp_path / str(node)).glob(f"{rank}.*.{step}.digests")
        return sum(len(records.decoded(path.read_bytes())) for path in paths)

    until(lambda: count() == entries)


def test_the_digests_of_a_lost_node_come_from_its_buddy(job, tmp_path, said):
    train(job, [0, 1], 6)
    await_copy(tmp_path, node=0, rank=1, step=4, entries=3)
    train(job, [0, 2], 5)
    assert said == [
        f"distroml: the resume from step 4 is checked; the same as before: {EVERYTHING} on all ranks"
    ]


def test_a_rank_whose_digests_are_lost_is_named(job, tmp_path, said):
    train(job, [0, 0], 6)
    for path in tmp_path.glob("0/1.*.digests"):
        path.unlink()
    train(job, [0, 0], 5)
    assert said[0].endswith(f"{EVERYTHING} on rank 0; no digests are left of rank 1")


def test_a_loop_that_ends_before_its_next_step_says_what_it_has_compared(job, said):
    train(job, [0], 6)
    train(job, [0], 4, is_lost=False)
    assert said[0].endswith("the same as before: the last batch on all ranks")


def test_at_an_interval_of_1_a_snapshot_that_is_lost_leaves_its_digests_of_the_weights(
    job,
    said,
    monkeypatch,
):
    weights = verifier.State.weights
    monkeypatch.setattr(verifier.State, "weights", None)  # they are not digested twice
    (one,) = train(job, [0], 4, every=1)
    monkeypatch.setattr(one._snapshots, "_store", lambda plan: None)
    monkeypatch.setattr(one._snapshots, "_finish", lambda plan: None)
    one.verifier.fetched("the loader", 5, torch.full((2,), 5.0))
    one._state._modules["model"][0].data += 5
    one.after(5)
    one._snapshots.wait()
    monkeypatch.setattr(verifier.State, "weights", weights)
    train(job, [0], 5, every=1)
    assert said[0].endswith(f"{EVERYTHING} on all ranks")


def test_records_do_not_pile_up(job, tmp_path):
    for last in (20, 40):
        train(job, [0, 1], last, every=1)
    await_copy(tmp_path, node=0, rank=1, step=40, entries=1)
    # For each rank, the one that this start has resumed from, and those of the last two snapshots.
    assert len([*tmp_path.glob("0/*.digests")]) <= 2 * 3


def test_a_step_without_a_snapshot_involves_no_other_rank(job, monkeypatch):
    train(job, [0, 1], 6)
    trainings = train(job, [0, 1], 5)  # it has a snapshot of step 5
    calls = []
    monkeypatch.setattr(Peers, "_send", lambda *_: calls.append("a message"))
    monkeypatch.setattr(torch.nn.Module, "state_dict", lambda _: calls.append("maybe a collective"))
    for one in trainings:
        for step in (6, 7):
            one.verifier.fetched("the loader", step, torch.ones(2))
            one.after(step)
    assert not calls


def test_digests_count_as_a_cost_of_snapshots(job, monkeypatch):
    now = threading.local()
    clock = SimpleNamespace(monotonic=lambda: getattr(now, "s", 0.0))
    clock.thread_time = clock.monotonic

    def pass_time(seconds):
        now.s = clock.monotonic() + seconds

    for module in (pace, training, verifier):
        monkeypatch.setattr(module, "time", clock)
    monkeypatch.setattr(verifier, "parts_of", lambda batch: pass_time(0.125) or {})
    (one,) = train(job, [0], 0, every=None)
    for step in range(1, 60):
        one.verifier.fetched("the loader", step, None)
        pass_time(1)
        one.after(step)
        one._snapshots.wait()
    assert one._pace.every == 20  # two batches take 0.25 s, which is 1.5% of 17 steps


def test_a_record_that_a_kill_has_cut_off_keeps_its_whole_entries():
    first, second = {Subject("before", "a", 1): [b"x"]}, {Subject("weights", "", 2): [b"y" * 8]}
    data = records.encoded(first | second)
    assert records.decoded(data) == first | second
    for end in range(len(records.encoded(first)), len(data)):
        assert records.decoded(data[:end]) == first

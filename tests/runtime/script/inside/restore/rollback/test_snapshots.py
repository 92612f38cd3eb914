"""Real arenas and connections give each rank its state back, wherever it runs after the loss of a node."""

import itertools
import os
import pickle
import random
import threading

import pytest
import torch

from distroml.runtime.script.inside.restore.rollback import pace, snapshots
from distroml.runtime.script.inside.restore.rollback.arenas import keepers
from distroml.runtime.script.inside.restore.rollback.arenas.arena import Arena
from distroml.runtime.script.inside.restore.rollback.blobs.tensors import Captured, State
from distroml.runtime.script.inside.restore.rollback.network.links import Links
from distroml.runtime.script.inside.restore.rollback.network.peers import Peers
from distroml.runtime.script.inside.restore.rollback.snapshots import Snapshots, TooLittleMemory
from distroml.runtime.script.inside.restore.rollback.staging.copies import Copies
from distroml.runtime.script.inside.restore.rollback.staging.preparation import WORTH_BYTES
from distroml.runtime.script.inside.restore.rollback.training import Training
from distroml.runtime.script.inside.state.inventory import Inventory
from distroml.runtime.script.worker.memory.keeper import Keeper
from tests.runtime.script.inside.restore.rollback.ranks import (
    PATIENCE_S,
    on_each,
    rank_infos,
    store,
)

pytestmark = pytest.mark.integration

LARGE = 2**14


class Job:
    """The workers of some nodes, and the generations that run on them."""

    def __init__(self, directory, address):
        self._directory, self._address, self._generations = directory, address, itertools.count(1)
        self._workers, self.ranks = {}, []

    def places(self, nodes):
        """Return the directory and the seat of each rank of a new generation."""
        found = rank_infos(nodes, store=self._address, generation=next(self._generations))
        for node in set(nodes) - self._workers.keys():
            self._workers[node] = Keeper(self._directory / str(node), 0)
        return [self._directory / str(node) for node in nodes], found

    def start(self, nodes):
        self.ranks = on_each(Snapshots, *self.places(nodes))
        return {label and label.step for label, _ in on_each(Snapshots.recover, self.ranks)}

    def take(self, step, states, frozen=""):
        def take(rank, state):
            tensors = [*map(tensor_of, state)]
            still = {at for at, name in enumerate(state) if name in frozen}
            captured = Captured(tensors, 1, still, lambda digests: bytearray(pickle.dumps(digests)))
            rank.take(rank.draft(step, captured))
            rank.wait()

        on_each(take, self.ranks, states)

    def states(self):
        found = []
        for outline, find in map(Snapshots.blobs, self.ranks):
            blobs = [*map(find, pickle.loads(find(outline).numpy().tobytes()))]
            found.append("".join(chr(blob[0]) for blob in blobs))
            assert all(map(torch.equal, blobs, map(tensor_of, found[-1])))
        return found


def tensor_of(name):
    """Small letters stand for small tensors."""
    return torch.full((10 if "a" <= name <= "z" else LARGE,), ord(name), dtype=torch.uint8)


def noting(initialize, opened):
    return lambda self, *given: opened.append(self) or initialize(self, *given)


@pytest.fixture
def job(tmp_path, monkeypatch):
    """Also closes what a script's process leaves to its exit."""
    opened = []
    for kind in (Arena, Links):
        monkeypatch.setattr(kind, "__init__", noting(kind.__init__, opened))
    monkeypatch.setattr(
        Arena, "close", lambda arena, close=Arena.close: (opened.remove(arena), close(arena))
    )
    with store() as address:
        yield Job(tmp_path, address)
    for one in [*opened]:
        one.close()
    for node in tmp_path.iterdir():
        keepers.hand_over(node, [])


@pytest.mark.parametrize("seed", range(20))
def test_after_the_loss_of_any_node_each_rank_gets_its_blobs_wherever_it_runs(job, seed):
    chance = random.Random(seed)
    count = chance.randint(2, 6)
    nodes = [0, 1, *chance.choices(range(3), k=count - 2)]
    assert job.start(nodes) == {None}
    for step, new in enumerate((10, 11)):
        for _ in range(2):
            states = ["".join(chance.choices("ABCDEFabc", k=4)) for _ in nodes]
            job.take(step, states)
        lost = chance.choice(nodes)
        left = {*nodes, new} - {lost}
        nodes = [*left, *chance.choices([*left], k=count - len(left))]
        chance.shuffle(nodes)
        assert job.start(nodes) == {step}
        assert job.states() == states


def test_what_is_unchanged_or_on_the_other_node_anyway_is_not_sent(job, monkeypatch):
    sent, move = [], Peers.move

    def counted(peers, sends, receives):
        sent.extend(chr(one[0]) for blobs in sends.values() for one in blobs if len(one) == LARGE)
        move(peers, sends, receives)

    monkeypatch.setattr(Peers, "move", counted)
    job.start([0, 0, 1, 1])
    job.take(1, ["FAX", "GBX", "HCX", "IDX"])
    assert sorted(sent) == [*"ABCDFGHI"]
    job.take(2, ["FJY", "GKY", "HLY", "IMY"])
    assert sorted(sent[8:]) == [*"JKLM"]


def leave_room(monkeypatch, room_bytes):
    limit = snapshots.capacity().memory_bytes
    limit -= int(limit * snapshots.RESERVE_SHARE)
    monkeypatch.setattr(snapshots, "memory_in_use", lambda limits: limit - room_bytes)


def test_the_first_snapshot_asks_for_room_for_two_of_what_changes(job, monkeypatch):
    job.start([0, 1])
    leave_room(monkeypatch, 6 * LARGE)
    with pytest.raises(TooLittleMemory):
        job.take(1, ["AF", "BG"], frozen="FG")
    leave_room(monkeypatch, 7 * LARGE)
    job.take(1, ["AF", "BG"], frozen="FG")


def test_a_shortage_keeps_the_last_snapshot_and_ends_with_the_next(job, monkeypatch):
    job.start([0, 1])
    job.take(1, ["A", "B"])
    leave_room(monkeypatch, -1)
    with pytest.raises(TooLittleMemory):
        job.take(2, ["C", "D"])
    assert job.start([0, 1]) == {1}
    leave_room(monkeypatch, 5 * LARGE)
    job.take(3, ["E", "F"])
    assert job.start([2, 1]) == {3}


def test_steps_go_on_while_a_snapshot_is_being_sent(job, monkeypatch):
    trainings = on_each(Training, *job.places([0, 1]), [None, None])
    on_each(Training.recover, trainings)
    arrives, move = threading.Event(), Peers.move
    monkeypatch.setattr(Peers, "move", lambda *given: arrives.wait(PATIENCE_S) and move(*given))

    def train(training):
        model = torch.nn.Linear(4, 1)
        optimizer = torch.optim.SGD(model.parameters(), 0.1)
        training.protect(State(Inventory([model], [optimizer])))
        for step in range(training.resume(0), 10):
            optimizer.step()
            training.after(step + 1)
        return training.snapshot_count

    try:
        assert on_each(train, trainings) == [1, 1]
    finally:
        arrives.set()
    on_each(lambda training: training.after(11, is_due=True) or training.end(), trainings)
    assert job.start([2, 1]) == {11}


@pytest.mark.parametrize("has_room", [True, False], ids=["room", "room-for-one"])
def test_the_first_snapshots_find_their_memory_ready_and_a_refused_one_gives_it_back(
    job, monkeypatch, has_room
):
    (training,) = map(Training, *job.places([0]), [None])
    model, size = torch.nn.Linear(WORTH_BYTES // 4, 1, bias=False), WORTH_BYTES
    training.recover()
    training.protect(State(Inventory([model], [], names=["model"])))
    (descriptor,), preparation = (
        training._snapshots.descriptors,
        training._snapshots.copies.preparation,
    )
    monkeypatch.setattr(snapshots, "_room_bytes", lambda: (3 if has_room else 1.5) * size - used())

    def used():
        return os.fstat(descriptor).st_blocks * 512

    def step(number):
        model.weight.data += 1
        training.after(number)
        training._snapshots.wait()
        preparation._thread.join()
        return training.snapshot_count, round(used() / size)

    training.resume(0)
    expected = [(0, 1), (1, 2), (2, 2)] if has_room else [(0, 1), (0, 0)]
    monkeypatch.setattr(pace, "DEAR_S", PATIENCE_S)
    assert [step(number + 1) for number in range(len(expected))] == expected
    training.give_up(None)


@pytest.mark.parametrize(
    ("last", "stored"),
    [("FKX", "FKX"), ("GKX", "FDW"), ("FKXY", "FKXY"), ("FK\xff", "FDW")],
    ids=["routine", "thawed", "grown", "not-finite"],
)
def test_digests_from_the_copies_name_what_the_tensors_were_at_the_snapshot(
    job, monkeypatch, last, stored
):
    monkeypatch.setattr(snapshots, "WORTH_BYTES", LARGE)
    has_changed, wait = threading.Event(), Copies.wait
    monkeypatch.setattr(
        Copies, "wait", lambda *given: has_changed.wait(PATIENCE_S) and wait(*given)
    )
    job.start([0, 0])

    def take(rank, step, state):
        tensors = [*map(tensor_of, state)]
        weights = [tensor.view(torch.float16) for tensor in tensors]  # 0xffff is NaN
        captured = Captured(weights, 3, set(), lambda digests: bytearray(pickle.dumps(digests)))
        rank.take(rank.draft(step, captured, may_defer=True))
        for tensor in tensors:
            tensor.zero_()
        return len(rank.copies.deferred)

    deferred = []
    for step, state in enumerate(("FAT", "FBU", "FCV", "FDW", last)):
        has_changed.clear()
        deferred.append(on_each(take, job.ranks, [step] * 2, [state] * 2))
        has_changed.set()
        on_each(Snapshots.wait, job.ranks)
    assert [*map(sum, deferred[:4])] == [0, 0, 2, 2]
    assert job.start([0, 0]) == {4 if stored == last else 3}
    assert job.states() == [stored] * 2


def test_a_tensor_that_one_rank_cannot_read_fails_no_rank(job):
    trainings = on_each(Training, *job.places([0, 1]), [1, 1])

    def train(training):
        model = torch.nn.Linear(4, 1)
        training.recover()
        training.protect(State(Inventory([model], [], names=["model"])))
        training.after(training.resume(0) + 1)
        if training.rank_info.rank == 1:
            model.register_buffer("lazily_conjugated", torch.ones(2, dtype=torch.cfloat).conj())
        training.after(2)
        training.end()

    on_each(train, trainings)
    assert job.start([0, 1]) == {1}

"""A new cursor continues with the items of an old one, through all kinds of wrappers."""

import itertools
import random
from unittest import mock

import pytest
import torch
from torch.utils._pytree import tree_leaves
from torch.utils.data import DataLoader, Dataset, DistributedSampler

from distroml.runtime.script.inside.fronts.loops.data import cursor, passes
from distroml.runtime.script.inside.fronts.loops.data.cursor import END, Cursor
from distroml.runtime.script.inside.state import resizes
from distroml.runtime.script.inside.state.capture import pickling
from distroml.runtime.script.inside.state.capture.randomness import Randomness
from distroml.runtime.script.inside.state.loaders import tracking

BATCHES, loaded = 24, []


class Noisy(Dataset):
    def __len__(self):
        return BATCHES

    def __getitem__(self, index):
        loaded.append(index)
        return {"x": torch.rand(1) + index}


def ahead(loader):
    held = None
    for batch in loader:
        batch = batch.pop("x").add_(torch.rand(1))
        if held is not None:
            yield held
        held = batch
    yield held


def in_threes(loader):
    batches = iter(loader)
    while three := list(itertools.islice(batches, 3)):
        yield three


def shuffled(loader):
    buffer = []
    for batch in loader:
        buffer.append(batch)
        if len(buffer) == 10:
            yield buffer.pop(random.randrange(10))


def twice(loader):
    yield from loader
    yield from loader


WRAPPERS = {
    "none": (lambda loader: loader, True),
    "enumerate": (enumerate, True),
    "zip": (lambda loader: zip(itertools.count(), loader), True),
    "prefetcher": (ahead, True),
    "groups": (in_threes, False),
    "two passes": (twice, True),
    "filter": (lambda loader: (batch for batch in loader if int(batch["x"]) % 4), False),
    "shuffle buffer": (shuffled, False),
    "cycle": (lambda loader: itertools.islice(itertools.cycle(loader), 2 * BATCHES), False),
}
"""Each wrapper, and whether a restart near its end skips the batches."""


@pytest.fixture(autouse=True)
def watched(monkeypatch):
    monkeypatch.setattr(tracking, "begins_pass", None)
    monkeypatch.setattr(cursor, "SHORT_REREAD_ITEMS", 0)
    passes.watch()
    with Randomness({}).preserved():
        yield


def begin(wrapper):
    torch.manual_seed(0)
    random.seed(0)
    return Cursor(WRAPPERS[wrapper][0](DataLoader(Noisy(), shuffle=True)), line=1)


def steps(over, count=None):
    """Return the next items. The steps between them draw random numbers, as dropout does."""
    items = itertools.islice(iter(over.fetch, END), count)
    return [(pickling.dumps(torch.rand(1) + random.random()), str(item)) for item in items]


@pytest.mark.parametrize("wrapper", WRAPPERS)
def test_the_items_after_a_replay_are_the_same(wrapper):
    expected = steps(begin(wrapper))
    for first, second in ((1, 6), (len(expected) // 2, len(expected) - 1)):
        current, done = begin(wrapper), 0
        for count in (first, second):
            assert steps(current, count - done) == expected[done:count]
            place, generators = pickling.dumps(current.place()), Randomness({}).state_dict()
            current, done = begin(wrapper), count
            loaded.clear()
            current.replay(pickling.loads(place))
            Randomness({}).load_state_dict(generators)
        loads = len(loaded)
        assert steps(current) == expected[done:]
    assert (loads <= 3) == WRAPPERS[wrapper][1]


@pytest.mark.parametrize("wrapper", ["none", "prefetcher"])
def test_a_used_cursor_goes_back_only_if_its_iterable_can_begin_again(wrapper):
    expected, current = steps(begin(wrapper)), begin(wrapper)
    steps(current, 5)
    place, generators = pickling.dumps(current.place()), Randomness({}).state_dict()
    steps(current, 3)
    assert current.can_go_back == (wrapper == "none")
    if current.can_go_back:
        current.rewind()
        current.replay(pickling.loads(place))
        Randomness({}).load_state_dict(generators)
        assert steps(current) == expected[5:]


@pytest.mark.parametrize("wrapper", ["enumerate", "zip"])
def test_an_iterator_that_a_rehearsal_has_begun_goes_on_to_a_later_place(wrapper):
    expected, lost = steps(begin(wrapper)), begin(wrapper)
    steps(lost, 8)
    place, generators = pickling.dumps(lost.place()), Randomness({}).state_dict()
    steps(warm := begin(wrapper), 2)
    warm.rewind()
    warm.replay(pickling.loads(place))
    Randomness({}).load_state_dict(generators)
    assert steps(warm) == expected[8:]


@pytest.mark.parametrize("wrapper", ["none", "enumerate", "prefetcher"])
@pytest.mark.parametrize(("taken", "kept"), [(1, 0), (2, 0), (3, 1), (7, 2)])
def test_more_ranks_leave_out_no_batch_at_the_start_of_an_epoch(wrapper, taken, kept, monkeypatch):
    def on(ranks):
        sampler = DistributedSampler(Noisy(), ranks, rank=0)
        return Cursor(WRAPPERS[wrapper][0](DataLoader(Noisy(), sampler=sampler)), line=1)

    def numbers(over):
        return [int(tree_leaves(item)[-1]) for item in iter(over.fetch, END)]

    monkeypatch.setattr(resizes, "is_possible", lambda: True)
    monkeypatch.setattr(torch, "rand", torch.zeros)
    expected, old, new = numbers(on(3)), on(1), on(3)
    steps(old, taken)
    place = old.place()
    with mock.patch.object(resizes, "current", resizes.Resize(1, 3)):
        new.replay(place)
    assert new.count == kept
    assert kept or new.trackers[0].trail.consumed == 0
    assert numbers(new) == expected[kept:]

"""Outside of a job, ``distroml.steps`` is a range, and its batches are those of an unbroken run."""

import gc
import itertools
import weakref

import pytest
import torch
from torch.utils.data import DataLoader, Dataset, DistributedSampler, IterableDataset, Subset

import distroml
from distroml.errors import DistroMLError


def test_steps_yields_step_numbers_and_the_batches_of_each_epoch():
    assert list(distroml.steps(2, 5, anything=None)) == [2, 3, 4]
    loader = DataLoader(range(6), 3, sampler=DistributedSampler(range(6), 1, 0))
    found = [batch.tolist() for _, batch in distroml.steps(5, batches=loader)]
    expected = []
    for epoch in range(3):
        loader.sampler.set_epoch(epoch)
        expected += [batch.tolist() for batch in loader]
    assert found == expected[:5]


@pytest.mark.parametrize(
    ("bounds", "named", "message"),
    [
        ((1e3,), {}, r"steps\(1000.0\) needs whole numbers"),
        ((0, 10, 2), {}, "needs whole numbers"),
        ((10, object()), {}, r"steps\(10, object\)"),
        ((10,), {"every": 0}, "every=0"),
        ((10,), {"batches": iter([1])}, "not a list_iterator"),
        ((10,), {"batches": []}, "no batch in epoch 0"),
    ],
)
def test_bad_input_is_named(bounds, named, message):
    with pytest.raises(DistroMLError, match=message):
        list(distroml.steps(*bounds, **named))


class Samples(Dataset):
    def __init__(self):
        self.loads = 0

    def __len__(self):
        return 8

    def __getitem__(self, index):
        self.loads += 1
        return index


class Secretive:
    """A sampler that does not show its epoch."""

    def __init__(self):
        self.seed = 100

    def set_epoch(self, epoch):
        self.seed = 100 + epoch

    def __len__(self):
        return 8

    def __iter__(self):
        return iter(torch.randperm(8, generator=torch.Generator().manual_seed(self.seed)).tolist())


class Shifted(IterableDataset):
    epoch = 0

    def set_epoch(self, epoch):
        self.epoch = epoch

    def __iter__(self):
        return iter(range(10 * self.epoch, 10 * self.epoch + 8))


class Rest:
    """A sampler with an offset, which counts only the samples after it."""

    def __init__(self, consumed):
        self.consumed = consumed

    def __len__(self):
        return 40 - self.consumed

    def __iter__(self):
        return iter(range(self.consumed, 40))


class Wrapper:
    def __init__(self, loader):
        self.loader, self.sampler = loader, loader.sampler

    def __len__(self):
        return len(self.loader)

    def __iter__(self):
        return (batch + 1 for batch in self.loader)


def distributed(**options):
    return DataLoader(Samples(), 2, sampler=DistributedSampler(range(8), 1, 0), **options)


def seeded(**options):
    generator = torch.Generator().manual_seed(1)
    return DataLoader(Samples(), 2, shuffle=True, generator=generator, **options)


WITH_EPOCHS = {
    "distributed": distributed,
    "secretive": lambda: DataLoader(Samples(), 2, sampler=Secretive()),
    "stream": lambda: DataLoader(Shifted(), 2),
    "wrapper": lambda: Wrapper(distributed()),
}
LOADERS = WITH_EPOCHS | {"seeded": seeded, "list": lambda: list(torch.arange(8).split(2))}


def taken(*bounds, **named):
    return [batch.tolist() for _, batch in distroml.steps(*bounds, **named)]


def prepare(loader, epoch):
    (loader.sampler if hasattr(loader.sampler, "set_epoch") else loader.dataset).set_epoch(epoch)


def plain(loader, epochs, limit=None):
    batches = []
    for epoch in epochs:
        prepare(loader, epoch)
        batches += [batch.tolist() for batch in itertools.islice(loader, limit)]
    return batches


@pytest.mark.parametrize("kind", WITH_EPOCHS)
@pytest.mark.parametrize("epochs", [range(3), range(2, 4), range(50, 53)], ids=str)
@pytest.mark.parametrize("counts_on", [False, True])
def test_the_epoch_that_the_script_sets_holds(kind, epochs, counts_on):
    loader, found = WITH_EPOCHS[kind](), []
    for epoch in epochs:
        prepare(loader, epoch)
        first = 4 * epoch * counts_on
        found += [batch.tolist() for _, batch in distroml.steps(first, first + 4, batches=loader)]
    assert found == plain(WITH_EPOCHS[kind](), epochs)


@pytest.mark.parametrize("epochs", [range(3), range(2, 4)], ids=str)
def test_an_epoch_that_the_script_cuts_short_begins_with_its_first_batch(epochs):
    loader, found = distributed(), []
    for epoch in epochs:
        loader.sampler.set_epoch(epoch)
        found += taken(3 * epoch, 3 * epoch + 3, batches=loader)
    assert found == plain(distributed(), epochs, limit=3)


@pytest.mark.parametrize(
    ("choose", "epochs"),
    [(lambda step: step // 4, [0, 1, 2]), (lambda step: 70 + step // 4, [0, 70, 71])],
    ids=["the present one", "another"],
)
def test_an_epoch_that_a_step_sets_applies_to_the_next_pass(choose, epochs):
    loader, found = distributed(), []
    for step, batch in distroml.steps(12, batches=loader):
        loader.sampler.set_epoch(choose(step))
        found.append(batch.tolist())
    assert found == plain(distributed(), epochs)


def test_each_loop_from_step_0_begins_with_epoch_0_unless_the_script_sets_one():
    loader = distributed()
    assert taken(10, batches=loader) == taken(10, batches=loader)


@pytest.mark.parametrize("kind", LOADERS)
@pytest.mark.parametrize("first", [2, 4, 5, 8, 11])
def test_the_data_goes_on_where_an_unbroken_run_is(kind, first):
    assert taken(first, 16, batches=LOADERS[kind]()) == taken(16, batches=LOADERS[kind]())[first:]


@pytest.mark.integration
@pytest.mark.parametrize("make", [distributed, seeded])
@pytest.mark.parametrize("is_persistent", [False, True])
def test_it_does_so_with_loader_workers(make, is_persistent):
    options = {"num_workers": 1, "persistent_workers": is_persistent}
    assert taken(10, 18, batches=make(**options)) == taken(18, batches=make(**options))[10:]


def test_skipped_samples_are_not_loaded_and_cost_no_random_numbers():
    loader, before = distributed(), torch.get_rng_state()
    taken(1003, 1004, batches=loader)
    assert loader.dataset.loads == 2
    assert torch.equal(torch.get_rng_state(), before)


@pytest.mark.parametrize("kind", LOADERS)
def test_consecutive_loops_share_a_pass(kind):
    loader = LOADERS[kind]()
    found = [batch for first in (0, 3, 6) for batch in taken(first, first + 3, batches=loader)]
    assert found == taken(9, batches=LOADERS[kind]())


def test_a_later_loop_over_other_data_begins_with_its_first_batch():
    model, loader = torch.nn.Linear(1, 1), DataLoader(range(20, 40), 2)
    taken(6, batches=distributed(), model=model)
    assert taken(6, 8, batches=loader, model=model) == [[20, 21], [22, 23]]


def test_a_finished_loop_does_not_keep_its_data_alive():
    loader = distributed()
    dataset = weakref.ref(loader.dataset)
    taken(2, batches=loader)
    del loader
    gc.collect(0)
    assert dataset() is None


@pytest.mark.parametrize(
    ("first", "end", "updates", "done"),
    [(1, 11, 0, 0), (1, 11, 1, 1), (7, 11, 6, 6), (7, 11, 7, 7), (5, 13, 0, 4), (5, 13, 5, 5)],
)
def test_a_script_may_count_from_1(first, end, updates, done):
    optimizer = torch.optim.Adam([weight := torch.zeros(1)])
    optimizer.state[weight] = {"step": torch.tensor(float(updates))} if updates else {}
    found = taken(first, end, batches=distributed(), optimizer=optimizer)
    assert found == taken(done + end - first, batches=distributed())[done:]


@pytest.mark.parametrize(
    "make",
    [
        lambda: DataLoader(range(40), 2, sampler=Rest(6)),
        lambda: DataLoader(range(40), 2, sampler=range(6, 40)),
        lambda: DataLoader(Subset(range(40), range(6, 40)), 2),
    ],
)
def test_an_offset_of_the_scripts_is_not_applied_twice(make):
    assert taken(3, 5, batches=make()) == [[6, 7], [8, 9]]


def test_an_offset_inside_a_wrapper_is_not_applied_twice_either():
    assert taken(3, 4, batches=Wrapper(DataLoader(range(40), 2, sampler=Rest(6)))) == [[7, 8]]


def test_a_sampler_with_an_offset_within_its_epoch_gets_the_right_epoch():
    class Resumed(DistributedSampler):
        def __iter__(self):
            start, self.start = self.start, 0
            return itertools.islice(super().__iter__(), start, None)

    sampler = Resumed(range(8), 1, 0)
    sampler.start = 4
    found = taken(10, 15, batches=DataLoader(range(8), 2, sampler=sampler))
    assert found == taken(15, batches=distributed())[10:]


@pytest.mark.frameworks
@pytest.mark.parametrize("first", [3, 4, 6, 8])
@pytest.mark.parametrize("is_loaded", [False, True])
def test_a_stateful_loader_goes_on_whether_or_not_the_script_loads_it(first, is_loaded):
    from torchdata.stateful_dataloader import StatefulDataLoader

    whole, lost, resumed = (
        StatefulDataLoader(range(8), 2, sampler=DistributedSampler(range(8), 1, 0))
        for _ in range(3)
    )
    expected = taken(14, batches=whole)
    taken(first, batches=lost)
    if is_loaded:
        resumed.load_state_dict(lost.state_dict())
    assert taken(first, 14, batches=resumed) == expected[first:]


@pytest.mark.frameworks
@pytest.mark.parametrize("way", ["untouched", "skip", "load_state_dict"])
def test_a_stream_of_hugging_face_is_moved_forward_once(way):
    import datasets

    table = datasets.Dataset.from_dict({"number": range(20)})
    lost, stream = table.to_iterable_dataset(), table.to_iterable_dataset()
    if way == "skip":
        stream = stream.skip(6).map(dict)
    elif way == "load_state_dict":
        list(itertools.islice(lost, 6))
        stream.load_state_dict(lost.state_dict())
    [(_, batch)] = distroml.steps(3, 4, batches=DataLoader(stream, 2))
    assert batch["number"].tolist() == [6, 7]


def test_batches_that_the_script_has_cut_off_are_not_skipped_again():
    assert list(distroml.steps(2, 5, batches=[*"abcde"][2:])) == [(2, "c"), (3, "d"), (4, "e")]

"""Outside of a job, ``distroml.epochs`` and ``distroml.batches`` only pass their items on."""

import pickle

import pytest
import torch
from torch.utils.data import DataLoader

import distroml
from distroml.errors import DistroMLError


@pytest.mark.parametrize("mark", [distroml.epochs, distroml.batches])
def test_a_marked_iterable_is_like_the_iterable(mark):
    loader = DataLoader(range(4), 2)
    marked = mark(loader, model=None, every=3)
    for _ in range(2):
        assert [batch.tolist() for batch in marked] == [[0, 1], [2, 3]]
    assert (len(marked), marked.dataset, next(marked).tolist()) == (2, range(4), [0, 1])
    assert list(mark(letter for letter in "ab")) == ["a", "b"]
    assert list(mark(torch.tensor([7]))) == [7]
    assert pickle.loads(pickle.dumps(mark([1]))) == [1]


def test_a_marked_loader_is_a_loader_to_a_trainer():
    marked = distroml.batches(loader := DataLoader(range(4), 2))
    marked.num_workers = 2
    assert (isinstance(marked, DataLoader), loader.num_workers) == (True, 2)
    assert not isinstance(distroml.batches(torch.ones(2)), torch.Tensor)


def test_numbers_stand_for_a_range():
    assert (distroml.epochs(3), distroml.epochs(torch.tensor(1), 3)) == (range(3), range(1, 3))


@pytest.mark.parametrize(
    ("call", "message"),
    [
        (lambda: distroml.batches(1000), "needs what the loop iterates.*type int"),
        (lambda: distroml.epochs(2.0), "needs what the loop iterates.*type float"),
        (lambda: distroml.epochs(range(3), torch.nn.ReLU()), "as a keyword"),
        (lambda: distroml.batches([], every=0), "distroml.batches was given every=0"),
    ],
)
def test_bad_input_is_named(call, message):
    with pytest.raises(DistroMLError, match=message):
        call()

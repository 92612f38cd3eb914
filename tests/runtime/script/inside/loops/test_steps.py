"""Outside of a job, ``distroml.steps`` is a range."""

import pytest
from torch.utils.data import DataLoader, DistributedSampler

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

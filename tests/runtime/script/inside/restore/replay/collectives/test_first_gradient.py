"""Which first gradient of a backward pass shows that a new process computes what the lost one did."""

import torch

from distroml.runtime.script.inside.restore.replay.hooks.gradients import first_checksum


def test_the_bias_of_a_small_head_shows_nothing():
    head = torch.nn.Linear(4, 1)
    (gradient,) = torch.autograd.grad((head(torch.rand(8, 4)) - 9).abs().mean(), head.bias)
    assert gradient == -1, "whatever the batch"
    assert not len(first_checksum(gradient, None))


def test_earlier_micro_batches_count_and_cleared_gradients_do_not():
    gradient = torch.arange(100.0)
    alone = first_checksum(gradient, None).tolist()
    assert alone == first_checksum(gradient, torch.zeros(100)).tolist()
    assert alone != first_checksum(gradient, torch.ones(100)).tolist()

"""A survivor does not finish a forward pass that is in vain."""

import pytest
import torch
from torch import nn

from distroml.runtime.training.communication.backends.gloo import RankGroup
from distroml.runtime.training.communication.rendezvous import CollectiveBroken
from distroml.runtime.training.frameworks.huggingface.interruption import checking_between_layers


class Stack(nn.Module):
    def __init__(self):
        super().__init__()
        self.layers = nn.ModuleList(nn.Identity() for _ in range(4))

    def forward(self, count):
        for layer in self.layers:
            layer(count).add_(1)


def test_a_pass_ends_at_the_next_layer_and_leaves_no_hook():
    group = RankGroup(1, 0, 1, "127.0.0.1", lambda key, value: None)
    model, count = nn.Sequential(Stack()), torch.tensor(0)
    model[0].layers[1].register_forward_hook(lambda *_: group.abort("a rank is gone"))
    with pytest.raises(CollectiveBroken), checking_between_layers(model, group.check):
        model(count)
    assert count == 2
    model(count)
    assert count == 6

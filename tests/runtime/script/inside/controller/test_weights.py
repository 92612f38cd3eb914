"""A framework stays in its process only if its weights are all that its model keeps of a step."""

import torch
from torch import nn

from distroml.runtime.script.inside.controller import Inventory
from distroml.runtime.script.inside.controller.going_back import why_not_back


class Scaled(torch.Tensor):
    """Stands for a weight that keeps a scale beside its values."""


def test_trained_weights_of_a_class_of_their_own_are_named():
    model = nn.Linear(2, 2)
    inventory = Inventory([model], [torch.optim.SGD(model.parameters())])
    assert why_not_back(inventory) is None
    model.weight = nn.Parameter(model.weight.detach().as_subclass(Scaled))
    assert "Scaled, which may keep something of a discarded step" in str(why_not_back(inventory))
    model.weight.requires_grad = False
    assert why_not_back(inventory) is None

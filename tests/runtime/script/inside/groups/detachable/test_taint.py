"""A rehearsal's setup may put values from stand-ins only where a snapshot replaces them."""

import copy

import pytest
import torch
from torch import nn

from distroml.runtime.script.inside import rehearsal
from distroml.runtime.script.inside.groups.detachable.taint import Taint


class Refused(Exception):
    pass


def set_up(monkeypatch, use):
    """Run ``use`` on two models, of which the first has got stand-ins, and check what it has returned."""

    def refuse(reason):
        raise Refused(reason)

    monkeypatch.setattr(rehearsal, "refuse", refuse)
    model, other, taint = nn.Linear(3, 3), nn.Linear(3, 3), Taint()
    taint.add([*model.parameters()])
    try:
        kept = use(model, other)
    finally:
        taint.stop()
    models = [model, other, *[kept] * isinstance(kept, nn.Module)]
    taint.check([parameter for each in models for parameter in each.parameters()])
    return taint


def written(weight, write):
    write(kept := torch.zeros(3, 3), weight.detach())
    return kept


HARMLESS = {
    "an optimizer": lambda model, _: torch.optim.AdamW(model.parameters()),
    "a second model": lambda model, other: other.load_state_dict(model.state_dict()),
    "a copy of the model": lambda model, _: copy.deepcopy(model),
    "its sizes": lambda model, _: (sum(p.numel() for p in model.parameters()), model.weight.shape),
    "zeros": lambda model, _: (torch.zeros_like(model.weight), model.bias.new_ones(2)),
    "a view": lambda model, _: model.state_dict(),
    "a result that is dropped": lambda model, _: model(torch.ones(3)).shape,
    "other weights": lambda _, other: (other.weight * 2, other.weight.norm().item()),
}
HARMFUL = {
    "a clone": lambda model, _: model.weight.detach().clone(),
    "a deep copy": lambda model, _: copy.deepcopy(model.state_dict()),
    "a mask": lambda model, _: model.weight.abs() > 0.1,
    "a number": lambda model, _: model.weight.norm().item(),
    "a decision": lambda model, _: 1 if model.bias[0] > 0 else 2,
    "an array": lambda model, _: model.weight.detach().numpy().copy(),
    "an assignment": lambda model, _: written(
        model.weight, lambda to, of: to.__setitem__(0, of[0])
    ),
    "an out argument": lambda model, _: written(model.weight, lambda to, of: torch.neg(of, out=to)),
    "a list of copies": lambda model, _: written(
        model.weight, lambda to, of: torch._foreach_copy_([to], [of])
    ),
}


@pytest.mark.parametrize("use", HARMLESS)
def test_what_a_snapshot_replaces_or_what_is_independent_passes(monkeypatch, use):
    assert not set_up(monkeypatch, HARMLESS[use]).touches([torch.ones(1)])
    assert not torch.overrides.has_torch_function((torch.ones(1),))


@pytest.mark.parametrize("use", HARMFUL)
def test_anything_else_ends_the_rehearsal(monkeypatch, use):
    with pytest.raises(Refused, match="give all ranks the same seed"):
        set_up(monkeypatch, HARMFUL[use])

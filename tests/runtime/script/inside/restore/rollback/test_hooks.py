"""Code that training attaches or removes is named, unless a restarted script would have it too."""

import pytest
import torch
from torch import nn
from torch.nn.utils import parametrizations, prune
from torch.utils.module_tracker import ModuleTracker

from distroml.runtime.script.inside.state.inventory.hooks import Hooks


def hook(*_):
    return None


class Watched:
    def __init__(self):
        self.model = nn.Sequential(nn.Linear(2, 2), nn.ReLU())
        self.layer, self.optimizer = self.model[0], torch.optim.SGD(self.model.parameters(), 0.1)
        self.handle = self.model[1].register_forward_hook(hook)
        self.hooks = Hooks()
        self.hooks.watch({"model": self.model}, {"optimizer": self.optimizer})


CHANGES = {
    "added a hook to 'model.0'": lambda w: w.layer.register_forward_hook(hook),
    "added a hook to 'model.1'": lambda w: w.model[1].register_forward_hook(hook),
    "added a hook to 'model'": lambda w: w.model.register_full_backward_hook(hook),
    "added a hook to 'model.0.bias'": lambda w: w.layer.bias.register_hook(hook),
    "hook to 'model.0.weight'": lambda w: w.layer.weight.register_post_accumulate_grad_hook(hook),
    "added a hook to 'optimizer'": lambda w: w.optimizer.register_step_post_hook(hook),
    "hook to 'model.0'": lambda w: prune.l1_unstructured(w.layer, "weight", 0.5),
    "removed a hook from 'model.1'": lambda w: w.handle.remove(),
    "the step method of 'optimizer'": lambda w: setattr(w.optimizer, "step", hook),
    "the class of 'model.0'": lambda w: parametrizations.weight_norm(w.layer),
}


@pytest.mark.parametrize("words", CHANGES)
def test_a_lasting_change_is_named(words):
    CHANGES[words](watched := Watched())
    assert words in watched.hooks.change().reason


def test_a_global_hook_is_named_until_it_is_removed():
    watched = Watched()
    with nn.modules.module.register_module_forward_hook(hook):
        assert "all layers" in watched.hooks.change().reason
    assert not watched.hooks.change()


def test_what_a_step_undoes_and_what_torch_attaches_is_no_change():
    watched = Watched()
    watched.layer.register_forward_hook(hook).remove()
    watched.handle.remove()
    watched.model[1].register_forward_hook(hook)
    torch.optim.lr_scheduler.StepLR(watched.optimizer, 1)
    with ModuleTracker():
        assert not watched.hooks.change()


def test_a_restart_repeats_the_top_of_the_present_epoch_only():
    hooks, layer = (watched := Watched()).hooks, watched.layer
    hooks.begin_epoch()
    layer.register_forward_hook(hook)
    watched.handle.remove()
    hooks.end_epoch_setup()
    assert not hooks.change()
    hooks.end_epoch()
    assert hooks.change()
    hooks.begin_epoch()
    layer.register_forward_hook(hook)
    hooks.end_epoch_setup()
    assert "added a hook to 'model.0'" in hooks.change().reason

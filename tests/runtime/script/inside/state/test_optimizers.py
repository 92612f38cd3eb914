"""A restored optimizer is saved with the bytes of the original."""

import copy
import io

import torch

from distroml.runtime.script.inside.state.capture.optimizers import restore_optimizers, states_of


def saved(optimizer):
    torch.save(optimizer.state_dict(), file := io.BytesIO())
    return file.getvalue()


def test_a_parameter_that_was_frozen_at_first_keeps_its_late_place_in_the_state():
    parameters = [torch.nn.Parameter(torch.ones(2)) for _ in range(2)]
    trained, new = (torch.optim.Adam(parameters) for _ in range(2))
    for parameter in reversed(parameters):
        parameter.grad = torch.ones(2)
        trained.step()
    restore_optimizers([new], lambda: copy.deepcopy(states_of([trained])))
    assert [*new.state_dict()["state"]] == [1, 0]
    assert saved(new) == saved(trained)


def test_an_optimizer_may_keep_its_state_in_a_list():
    class Several(torch.optim.SGD):
        def state_dict(self):
            return [super().state_dict()]

        def load_state_dict(self, states):
            super().load_state_dict(*states)

    trained, new = (Several([torch.nn.Parameter(torch.ones(2))], rate) for rate in (0.5, 1))
    restore_optimizers([new], lambda: states_of([trained]))
    assert new.param_groups[0]["lr"] == 0.5

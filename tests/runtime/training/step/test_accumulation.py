"""Gradients add up over steps as in a plain loop, also when the steps change weights themselves."""

import copy
from types import SimpleNamespace

import pytest
import torch

from tests.runtime.worker.loops import MODEL, SAMPLES, Plain, ranks_of, train

STEPS = 6


class ClampsOneWeight(Plain):
    def train_step(self, state, batch, dist):
        dist.backward(self.loss(state.model(batch[0]), batch))
        if dist.step % 2:
            state.optimizer.step()
            state.optimizer.zero_grad()
        with torch.no_grad():
            for weight in self.clamped(state.model):
                weight.clamp_(-0.3, 0.3)

    def clamped(self, model):
        return [model[0].weight]


class ClampsAllWeights(ClampsOneWeight):
    def clamped(self, model):
        return model.parameters()


class ClampsAllData(ClampsOneWeight):
    def clamped(self, model):
        return [parameter.data for parameter in model.parameters()]


class UpdatesWithoutClearing(Plain):
    def train_step(self, state, batch, dist):
        dist.backward(self.loss(state.model(batch[0]), batch))
        with torch.no_grad():
            for parameter in state.model.parameters():
                parameter -= 0.1 * parameter.grad


def plain_weights(adapter):
    model = copy.deepcopy(MODEL)
    state = SimpleNamespace(model=model, optimizer=torch.optim.SGD(model.parameters(), lr=0.1))
    for step in range(STEPS):
        inputs = torch.randn(SAMPLES, 4, generator=torch.Generator().manual_seed(step))
        dist = SimpleNamespace(step=step, backward=torch.Tensor.backward)
        adapter(None).train_step(state, (inputs, inputs.sum(1, keepdim=True)), dist)
    return model.state_dict()


def trained_weights(adapter):
    ranks = ranks_of(adapter, 2)
    train(ranks, STEPS)
    return ranks[0].weights()


@pytest.mark.integration
@pytest.mark.parametrize("adapter", [ClampsOneWeight, ClampsAllData])
def test_clamping_keeps_the_accumulated_gradients(adapter, strict_job):
    torch.testing.assert_close(trained_weights(adapter), plain_weights(adapter))


def test_a_manual_update_uses_up_the_gradients_as_an_optimizer_does(strict_job):
    torch.testing.assert_close(trained_weights(UpdatesWithoutClearing), trained_weights(Plain))


def test_a_manual_update_beside_an_optimizer_gets_a_warning(warning_job, capfd):
    trained_weights(ClampsAllWeights)
    (warning,) = [line for line in capfd.readouterr().out.splitlines() if "warning" in line]
    assert "parameter.data.clamp_" in warning

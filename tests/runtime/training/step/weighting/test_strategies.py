"""Means over tokens under each strategy, against a plain loop."""

from typing import Any, ClassVar

import pytest
import torch
from torch import nn
from torch.nn import functional

from distroml.errors import DistroMLError
from distroml.runtime.training.adapter.base import FrameworkAdapter
from tests.runtime.training.strategies.sharding.generations import train

STEPS = 4


class Padded(FrameworkAdapter):
    """An adapter whose first shard begins, and whose second ends, with a sample without targets. The third has no targets."""

    asks: ClassVar[dict[str, Any]] = {}
    lengths = (0, 6, 0, 5, 0, 0, 2, 3, 0, 6, 0, 0)

    def build_model(self, spec):
        torch.manual_seed(0)
        return nn.Sequential(nn.Embedding(9, 6), nn.Linear(6, 6), nn.Tanh(), nn.Linear(6, 9))

    def build_dataset(self, spec):
        tokens = torch.randint(9, (12, 7), generator=torch.Generator().manual_seed(1))
        is_padding = torch.arange(6) >= torch.tensor(self.lengths)[:, None]
        return torch.utils.data.TensorDataset(
            tokens[:, :-1], tokens[:, 1:].masked_fill(is_padding, -100)
        )

    def build_optimizer(self, spec, model):
        return torch.optim.SGD(model.parameters(), lr=0.3, momentum=0.5)

    def tensor_plan(self, model):
        return {"1": "colwise", "3": "rowwise"}


class Declared(Padded):
    """Its parts without targets have gradients of 0 / 0."""

    def loss(self, outputs, batch):
        each = functional.cross_entropy(outputs.flatten(0, 1), batch[1].flatten(), reduction="none")
        return (each / (batch[1] >= 0).sum()).sum()

    def train_step(self, state, batch, dist):
        state.optimizer.zero_grad()
        loss = self.loss(state.module(batch[0]), batch)
        dist.backward(loss, count=(batch[1] >= 0).sum())
        state.optimizer.step()
        return state, {"loss": loss}


class Counting(Padded):
    loss = Declared.loss

    def loss_count(self, batch):
        return (batch[1] >= 0).sum()


class Unclear(Padded):
    def loss(self, outputs, batch):
        return super().loss(outputs, batch) + outputs[:, 0].square().mean()


class Full(Padded):
    lengths = (6,) * 12
    loss_count = 0
    """A counter of the user's own, which declares nothing."""


def plain(kind, clip_norm=None):
    adapter = kind()
    model = adapter.build_model(None)
    optimizer, batch = adapter.build_optimizer(None, model), adapter.build_dataset(None)[:]
    for _ in range(STEPS):
        optimizer.zero_grad()
        loss = adapter.loss(model(batch[0]), batch)
        loss.backward()
        nn.utils.clip_grad_norm_(model.parameters(), clip_norm or 1e9)
        optimizer.step()
    return model, loss.item()


def trained(kind, strategy="data_parallel", accumulate=2, clip_norm=None, steps=STEPS, **more):
    knobs = {"accumulate": accumulate, "clip_norm": clip_norm}
    return train(
        kind, steps=steps, distributed={"strategy": strategy}, hyperparameters=knobs, **more
    )


@pytest.mark.integration
@pytest.mark.parametrize("kind", [Padded, Declared, Counting])
@pytest.mark.parametrize("strategy", ["data_parallel", "zero", "fsdp", "pipeline", "tensor"])
def test_padded_targets_give_the_weights_and_the_loss_of_a_plain_loop(kind, strategy):
    found, (model, loss) = trained(kind, strategy, 4, clip_norm=0.4), plain(kind, 0.4)
    for name, weight in model.state_dict().items():
        torch.testing.assert_close(found.state.tensors[f"model.{name}"], weight)
    assert found.ranks[0].run.metrics["loss"] == pytest.approx(loss, rel=1e-5)


@pytest.mark.integration
@pytest.mark.parametrize("strategy", ["zero", "fsdp", "pipeline"])
def test_the_bits_are_those_of_data_parallel_on_any_ranks_and_after_a_resume(strategy):
    first = trained(Padded, strategy, clip_norm=0.4, steps=2, ranks=2)
    resumed = trained(Padded, strategy, clip_norm=0.4, before=first)
    assert resumed.digest == trained(Padded, clip_norm=0.4).digest


@pytest.mark.integration
@pytest.mark.parametrize("strategy", ["data_parallel", "pipeline"])
def test_without_padding_the_bits_are_those_of_the_first_arithmetic(strategy, request):
    now = trained(Full, strategy).digest
    request.getfixturevalue("first_arithmetic")
    assert trained(Full, strategy).digest == now


@pytest.mark.integration
@pytest.mark.parametrize("strategy", ["data_parallel", "fsdp", "pipeline"])
def test_a_strict_job_must_declare_terms_with_different_counts(strategy, strict_job):
    with pytest.raises(DistroMLError, match=r"count=n"):
        trained(Unclear, strategy, steps=1)


@pytest.mark.integration
@pytest.mark.parametrize("strategy", ["data_parallel", "fsdp", "pipeline"])
def test_one_worker_without_parts_is_a_plain_loop(strategy):
    found, (model, _) = trained(Unclear, strategy, 1, workers=1), plain(Unclear)
    assert torch.equal(found.state.tensors["model.1.weight"], model[1].weight)


@pytest.mark.integration
@pytest.mark.parametrize("kind", [Padded, Counting])
def test_evaluation_is_over_the_targets_too(kind):
    class Evaluated(kind):
        evaluation_batch = 1
        build_holdout = Padded.build_dataset

    metrics = trained(Evaluated).ranks[0].run.metrics
    (model, _), (inputs, targets) = plain(kind), Padded().build_dataset(None)[:]
    scores = model(inputs)[targets >= 0].detach()
    assert metrics["eval_loss"] == pytest.approx(
        functional.cross_entropy(scores, targets[targets >= 0]).item(), rel=1e-5
    )
    assert metrics["accuracy"] == pytest.approx(
        (scores.argmax(1) == targets[targets >= 0]).double().mean().item()
    )

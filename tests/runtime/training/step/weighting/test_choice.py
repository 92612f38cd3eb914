"""Programs that weight their losses themselves, or mean a metric by ``count=``, train like those that rely on the runtime."""

from functools import partial
from typing import Any, ClassVar

import pytest
import torch
from torch import nn
from torch.nn import functional

from distroml.errors import DistroMLError
from distroml.runtime.training.adapter.base import FrameworkAdapter
from distroml.runtime.training.step.weighting.shares import declared_by
from tests.runtime.training.strategies.sharding import generations

pytestmark = pytest.mark.usefixtures("warning_job")
train = partial(generations.train, workers=2, steps=4)
SAMPLES = 16


def entropy(x, y, kept, **options):
    return functional.cross_entropy(x, y.masked_fill(~kept, -100), **options)


def rare_term(x, y, kept, dist):
    rare = 0 if kept.all() else entropy(-x, y, ~kept) * (~kept).float().mean()
    return x.square().mean() + rare


def total_of(kept, dist):
    return sum(row[0] for row in dist.all_gather([float(kept.sum())])) / dist.world_size


def whole(x, y, kept, dist):
    return functional.cross_entropy(x, y)


BY_SAMPLES = {
    "a rare term": rare_term,
    "a fraction": lambda x, y, kept, dist: entropy(x, y, kept) * kept.float().mean(),
    "a number": lambda x, y, kept, dist: x[kept].square().mean() * (int(kept.sum()) / len(x)),
    "a share of all workers' targets": lambda x, y, kept, dist: (
        entropy(x, y, kept) * (kept.sum() / total_of(kept, dist))
    ),
    "zero, or a fraction": lambda x, y, kept, dist: (
        0 * x.sum() if kept.all() else x[~kept].square().mean() * (~kept).float().mean()
    ),
    "zero without rare samples": lambda x, y, kept, dist: (
        0 * x.sum() if kept.all() else x[~kept].square().sum() / len(x)
    ),
    "zero, or divided by all workers' targets": lambda x, y, kept, dist: (
        lambda total: 0 * x.sum() if kept.all() else x[~kept].square().sum() / total
    )(total_of(~kept, dist)),
}
BY_COUNT = {
    "plain": lambda x, y, kept, dist: entropy(x, y, kept),
    "smoothed": lambda x, y, kept, dist: entropy(x, y, kept, label_smoothing=0.1),
    "warmed up": lambda x, y, kept, dist: entropy(x, y, kept) * torch.tensor(0.3 + dist.step / 7),
}
METRICS = {
    "right answers": lambda x, y, kept: (x.argmax(1) == y).sum(),
    "rare samples": lambda x, y, kept: int((~kept).sum()),
    "a balance": lambda x, y, kept: kept.sum() - len(x),
}
WEIGHTS = {
    "cross-entropy": BY_COUNT["plain"],
    "normalized mask": lambda x, y, kept, dist: (
        x[:, 0] ** 2 * (kept / kept.float().mean())
    ).mean(),
    "rescaled": lambda x, y, kept, dist: (
        functional.mse_loss(x[:, 0] * kept, 1.0 * y * kept) * (len(x) / kept.sum())
    ),
}


def program(loss_of, since, count_of=lambda x, y, kept: None):
    """Return an adapter in which one of the two shards has three rare samples, from the step ``since`` on."""

    class Program(FrameworkAdapter):
        asks: ClassVar[dict[str, Any]] = {}

        def build_model(self, spec):
            return nn.Sequential(nn.Linear(3, 4), nn.Linear(4, 3))

        def build_dataset(self, spec):
            ids = torch.arange(SAMPLES)
            inputs = torch.randn(SAMPLES, 3, generator=torch.Generator().manual_seed(1))
            return torch.utils.data.TensorDataset(inputs, ids % 3, ids)

        def build_optimizer(self, spec, model):
            return torch.optim.SGD(model.parameters(), lr=0.2)

        def train_step(self, state, batch, dist):
            inputs, y, ids = batch
            kept = (ids % 2 != dist.step % 2) | (ids > 5) | (dist.step < since)
            state.optimizer.zero_grad()
            x = state.module(inputs)
            dist.backward(loss_of(x, y, kept, dist), count=count_of(x, y, kept))
            state.optimizer.step()

    return Program


def assert_trains_like_one_worker(kind, **fields):
    found, alone = train(kind, **fields), train(kind, workers=1)
    for name in ("model.0.weight", "model.1.weight"):
        torch.testing.assert_close(found.state.tensors[name], alone.state.tensors[name])
    metrics = found.ranks[0].run.metrics
    assert metrics["loss"] == pytest.approx(alone.ranks[0].run.metrics["loss"], rel=1e-5)
    return metrics


def only_line(capfd):
    (line,) = (one for one in "".join(capfd.readouterr()).splitlines() if "count" in one)
    return line


@pytest.mark.integration
@pytest.mark.parametrize("since", [0, 2])
@pytest.mark.parametrize("name", BY_SAMPLES)
def test_a_loss_that_is_weighted_already_goes_by_samples_with_one_warning(name, since, capfd):
    assert_trains_like_one_worker(program(BY_SAMPLES[name], since))
    line = only_line(capfd)
    assert "warning" in line
    assert "def loss_count(self, batch)" in line


@pytest.mark.integration
@pytest.mark.parametrize("since", [0, 2])
@pytest.mark.parametrize("name", BY_COUNT)
def test_one_mean_goes_by_its_count_and_the_log_says_so(name, since, capfd, strict_job):
    assert_trains_like_one_worker(program(BY_COUNT[name], since))
    assert "read as a cross-entropy" in only_line(capfd)


@pytest.mark.integration
@pytest.mark.parametrize("since", [0, 2])
@pytest.mark.parametrize("name", METRICS)
def test_a_count_that_the_loss_is_no_mean_over_is_a_metric(name, since, capfd):
    assert "count" in assert_trains_like_one_worker(program(whole, since, METRICS[name]))
    assert "taken as a metric" in only_line(capfd)


@pytest.mark.integration
@pytest.mark.parametrize("since", [0, 2])
@pytest.mark.parametrize("name", WEIGHTS)
def test_any_other_count_is_a_weight_and_is_reported_too(name, since, capfd, strict_job):
    kind = program(WEIGHTS[name], since, lambda x, y, kept: kept.sum())
    assert assert_trains_like_one_worker(kind)["count"] == (SAMPLES - 3) / 2
    assert "taken as the weight" in only_line(capfd)


@pytest.mark.integration
def test_loss_count_makes_any_count_a_weight_as_it_is_in_older_jobs(request):
    kind = program(whole, 0, METRICS["right answers"])
    declared = train(type("Declared", (kind,), {"loss_count": lambda self, batch: 1})).digest
    assert declared != train(kind).digest
    request.getfixturevalue("second_arithmetic")
    assert declared == train(kind).digest


def test_a_strict_job_fails_for_a_count_that_is_a_metric(strict_job):
    with pytest.raises(DistroMLError, match="another name"):
        train(program(whole, 0, METRICS["right answers"]))


def test_older_job_with_differently_counted_terms_only_gets_a_warning(second_arithmetic, capfd):
    def loss_of(x, y, kept, dist):
        return whole(x, y, kept, dist) + x[kept].square().mean() * kept.float().mean()

    assert_trains_like_one_worker(program(loss_of, 2))
    assert "warning" in only_line(capfd)


@pytest.mark.integration
@pytest.mark.parametrize("stop", [2, 3])
def test_the_choice_survives_a_resume_on_other_ranks(stop):
    kind = program(BY_SAMPLES["a fraction"], 2)
    assert train(kind, before=train(kind, steps=stop, ranks=1)).digest == train(kind).digest


@pytest.mark.integration
@pytest.mark.parametrize("since", [0, 2])
@pytest.mark.parametrize("strategy", ["data_parallel", "fsdp", "pipeline", "parameter_server"])
def test_strategies_and_micro_batches_choose_alike(strategy, since):
    distributed = {"strategy": strategy} | (
        {"max_staleness": 0} if strategy == "parameter_server" else {}
    )
    fields = {"distributed": distributed, "hyperparameters": {"accumulate": 2}}
    assert_trains_like_one_worker(program(rare_term, since), **fields)
    assert_trains_like_one_worker(program(whole, since, METRICS["rare samples"]), **fields)


@pytest.mark.integration
@pytest.mark.parametrize(
    "loss_of",
    [BY_SAMPLES["a fraction"], lambda x, *_: x.numpy().mean()],
    ids=["weighted already", "without autograd"],
)
def test_evaluation_falls_back_to_samples_too(loss_of):
    class Evaluated(program(whole, 0)):
        evaluation_batch = 6

        def build_holdout(self, spec):
            return self.build_dataset(spec)

        def loss(self, outputs, batch):
            return loss_of(outputs, batch[1], batch[2] > 3, None)

    rank = train(Evaluated).ranks[0]
    batch = rank.adapter.build_dataset(None)[:]
    expected = rank.adapter.loss(rank.run.state.model(batch[0]).detach(), batch)
    assert rank.run.metrics["eval_loss"] == pytest.approx(float(expected), rel=1e-5)


@pytest.mark.parametrize("own", [lambda self: 1, lambda self, outputs, batch: 1, nn.Identity()])
def test_an_older_adapter_may_have_another_loss_count(own, capfd):
    assert declared_by(type("Older", (FrameworkAdapter,), {"loss_count": own})(), "batch") is None
    assert "does not weight the loss" in only_line(capfd)

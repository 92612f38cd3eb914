"""The layer and the sample that a replay names, held against ``torch.autograd.detect_anomaly``."""

from __future__ import annotations

import math
import re
import warnings
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest
import torch
from torch import Tensor, nn
from torch.utils.checkpoint import checkpoint

from distroml.runtime.training.batches.indexed import LocalBatch
from distroml.runtime.worker.replay.debugging import Debugger
from distroml.runtime.worker.replay.report import Finding
from distroml.runtime.worker.replay.watching import Watch

ROWS, FIRST_ID = 6, 100
Loss = Callable[[nn.Module, Tensor], Tensor]


class Apply(nn.Module):
    def __init__(self, function: Callable[..., Tensor]) -> None:
        super().__init__()
        self.function = function

    def forward(self, *inputs: Tensor) -> Tensor:
        return self.function(*inputs)


def around(middle: nn.Module) -> nn.Sequential:
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(4, 4, bias=False), middle, nn.Linear(4, 2))


def batch_with(row: int | None = None, value: float = math.nan) -> Tensor:
    batch = torch.rand(ROWS, 4, generator=torch.Generator().manual_seed(1)) + 1
    if row is not None:
        batch[row] = value
    return batch


def mean_of(model: nn.Module, batch: Tensor) -> Tensor:
    return model(batch).mean()


def watched(model: nn.Module, *batches: Tensor, loss: Loss = mean_of) -> Finding | None:
    """Each batch is a shard of step 1."""
    watch = Watch(1, Debugger(), lambda sample: ("", sample), lambda state: [])
    ids = [FIRST_ID + ROWS * shard + np.arange(ROWS) for shard in range(len(batches))]
    watch.on_batches(1, [LocalBatch(None, ROWS, ROWS, 0, False, ids=one) for one in ids])
    state: Any = SimpleNamespace(model=model)
    for shard, batch in enumerate(batches):
        dist: Any = SimpleNamespace(step=0, shard=shard, samples=ROWS, backward=Tensor.backward)
        watch(lambda _, batch, dist: dist.backward(loss(model, batch)), 0, state, batch, dist)
        assert dist.backward is Tensor.backward
    return watch.finding()


def named(found: Finding | None) -> tuple[str, str | None, int | None]:
    assert found is not None
    return found.what, found.layer, found.sample and found.sample.index


@pytest.mark.parametrize(
    "function",
    [
        pytest.param(lambda x: (x * x).sqrt(), id="root"),
        pytest.param(lambda x: torch.where(x != 0, x.abs().log(), 0.0), id="where"),
        pytest.param(lambda x: x / x.pow(2).sum(1, True).sqrt().clamp(min=1e-6), id="norm"),
    ],
)
def test_a_gradient_is_blamed_on_the_layer_that_anomaly_detection_blames(function: Any) -> None:
    model, batch = around(Apply(function)), batch_with(4, 0.0)
    with warnings.catch_warnings(record=True) as told:
        warnings.simplefilter("always")
        with torch.autograd.detect_anomaly(), pytest.raises(RuntimeError) as raised:
            mean_of(model, batch).backward()
    assert "return self.function(*inputs)" in str(told[-1].message)
    found = watched(model, batch)
    assert named(found) == ("gradient", "1", FIRST_ID + 4)
    assert found is not None
    theirs = re.findall(r"Function '(\w+)' returned nan", str(raised.value))
    assert [found.operation] == theirs or found.value != "nan"


def test_an_input_is_found_where_anomaly_detection_sees_only_the_last_layer() -> None:
    found = watched(around(nn.ReLU(inplace=True)), batch_with(), batch_with(2))
    assert named(found) == ("input", "0", FIRST_ID + ROWS + 2)


def test_an_output_that_overflows() -> None:
    model = around(Apply(lambda x: x.abs().exp()))
    assert named(watched(model, batch_with(3, 1e6))) == ("output", "1", FIRST_ID + 3)


def test_the_innermost_layer_is_named() -> None:
    model = around(nn.Sequential(nn.Identity(), Apply(lambda x: (100 - x.abs()).sqrt())))
    assert named(watched(model, batch_with(5, 1e6))) == ("output", "1.1", FIRST_ID + 5)


def test_a_weight_has_no_sample() -> None:
    model = around(nn.Identity())
    model[2].bias.data[1] = math.inf
    found = watched(model, batch_with())
    assert named(found) == ("weight", "2", None)
    assert found is not None
    assert (found.weight, found.value) == ("bias", "inf")


def test_the_logarithm_of_zero_is_blamed_and_not_the_next_layer() -> None:
    model = around(Apply(lambda x: x.abs().log()))
    assert named(watched(model, batch_with(1, 0.0))) == ("output", "1", FIRST_ID + 1)


def test_a_target_spoils_the_loss() -> None:
    def loss(model: nn.Module, batch: Tensor) -> Tensor:
        return (model(batch[:, :1].expand(-1, 4))[:, 0] - batch[:, 3]).square().mean()

    batch = batch_with()
    batch[2, 3] = math.nan
    found = watched(around(nn.Identity()), batch, loss=loss)
    assert named(found) == ("loss", None, FIRST_ID + 2)


def test_batch_norm_spreads_it_and_the_sample_is_still_known() -> None:
    model = nn.Sequential(nn.BatchNorm1d(4), nn.Linear(4, 2))
    assert named(watched(model, batch_with(3))) == ("input", "0", FIRST_ID + 3)


def test_masks_are_no_fault_and_hide_none() -> None:
    torch.manual_seed(0)
    layer = nn.TransformerEncoderLayer(4, 2, 8, dropout=0.0)
    mask = Apply(lambda _: nn.Transformer.generate_square_subsequent_mask(3))
    model = nn.ModuleDict({"mask": mask, "layer": layer})

    def loss(model: Any, batch: Tensor) -> Tensor:
        return model["layer"](batch.expand(3, -1, -1), model["mask"](batch)).square().mean()

    assert watched(model, batch_with(), loss=loss) is None
    layer.linear2.weight.data[0, 0] = math.nan
    assert named(watched(model, batch_with(), loss=loss)) == ("weight", "layer.linear2", None)


def test_harmful_non_finite_value_is_reported_over_a_harmless_one() -> None:
    model = nn.Sequential(Apply(lambda x: x.nan_to_num(posinf=math.inf)), nn.Linear(4, 2))
    harmless = watched(model, batch_with(0))
    assert harmless is not None
    assert not harmless.spoils_step
    assert named(watched(model, batch_with(0), batch_with(1, math.inf)))[2] == FIRST_ID + ROWS + 1


@pytest.mark.parametrize("reentrant", [False, True])
def test_no_bit_changes_also_with_recomputed_activations(reentrant: bool) -> None:
    def loss(model: Any, batch: Tensor) -> Tensor:
        return checkpoint(model[1:], model[0](batch), use_reentrant=reentrant).mean()

    plain, model = (around(nn.Sequential(nn.Tanh(), nn.Linear(4, 4))) for _ in range(2))
    model.load_state_dict(plain.state_dict())
    loss(plain, batch_with()).backward()
    assert watched(model, batch_with(), loss=loss) is None
    for one, other in zip(plain.parameters(), model.parameters(), strict=True):
        assert torch.equal(one.grad, other.grad)
    rooted = around(Apply(lambda x: (x * x).sqrt()))
    assert named(watched(rooted, batch_with(4, 0.0), loss=loss)) == ("gradient", "1", FIRST_ID + 4)


def test_the_gradient_of_a_weight_is_not_taken_for_rows_of_samples() -> None:
    model = nn.Sequential(Apply(lambda x: x[:, :1] * scale), nn.Linear(ROWS, 1))
    model[1].weight.data.zero_()
    scale = torch.tensor([1, 1, 1e38, 1, 1, 1])
    found = watched(model, batch_with(), loss=lambda model, batch: model(batch).sum() * 100)
    assert named(found) == ("gradient", "1", None)


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:Using `torch.compile")
def test_a_compiled_model_stays_one_graph() -> None:
    model = around(nn.Tanh())
    compiled = torch.compile(model, backend="aot_eager", fullgraph=True)
    found = watched(model, batch_with(2), loss=lambda _, batch: compiled(batch).mean())
    assert named(found)[::2] == ("input", FIRST_ID + 2)

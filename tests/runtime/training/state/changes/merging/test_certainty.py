"""Programs that are right under DDP, or with averaged buffers, give one worker's result however they are spelled."""

from __future__ import annotations

from pathlib import Path

import pytest
import torch

from distroml.runtime.training.loop.training import Training
from tests.runtime.training.state.changes.merging.programs import (
    STEPS,
    assert_as_one_worker,
    program,
)
from tests.runtime.training.strategies.sharding.generations import train

pytestmark = pytest.mark.usefixtures("warning_job")
N = "n = torch.tensor(len(x))\n"
COUNTS = {
    "in a helper": N + "layer.count += add_up(n, dist)",
    "always": N + "dist.all_reduce(n)\nlayer.count += n",
    "in the caller's tensor": N + "add_up(n, dist)\nlayer.count.add_(n * 5)",
    "without source": N + "unread_add_up(n, dist)\nlayer.count += n",
    "decorated": N + "decorated(add_up)(n, dist)\nlayer.count += n.item()",
    "in a loop": N + "for one in (n, x.sum()):\n    dist.all_reduce(one)\nlayer.count += n",
    "in a dict": N + "for one in {'n': n}.values():\n    dist.all_reduce(one)\nlayer.count += n",
    "by a kept dist": N + "self.dist = dist\nself.dist.all_reduce(n)\nlayer.count += n",
    "by an alias": N + "combine = dist.all_reduce\ncombine(n)\nlayer.count += n",
    "by the group": N + "dist.group.all_reduce(n)\nlayer.count += n",
    "gathered": "layer.count += len(gathered(x, dist))",
    "multiplied": "layer.count += len(x) * self.spec.resources.workers",
    "in a branch that is not taken": N
    + "if dist.step < 0:\n    dist.all_reduce(n)\nlayer.count += n",
    "of samples that a collective has centered": "layer.count += len(x - add_up(x.sum(), dist))",
    "for a schedule": "scale = min(1, layer.count / 99) * dist.world_size / dist.world_size\nx[:, : layer.count]\nlayer.count += len(x)",
    "beside another collective": N + "add_up(n.clone(), dist)\nlayer.count += n",
}


@pytest.mark.integration
@pytest.mark.parametrize("name", COUNTS)
def test_samples_are_counted_once_whoever_adds_them_up(tmp_path: Path, name: str) -> None:
    kind = program(tmp_path, step=COUNTS[name])
    assert_as_one_worker(kind, hyperparameters={"accumulate": 2})


@pytest.mark.integration
@pytest.mark.parametrize(
    "forward",
    [
        "self.kept.lerp_(x.mean(0), 0.5)",
        "unread_lerp(self.kept, x.mean(0))",
        "decorated(torch.Tensor.lerp_)(self.kept, x.mean(0), 0.5)",
        "update = self.kept.lerp_\nupdate(x.mean(0), 0.5)",
        "self.get_buffer('kept').lerp_(x.mean(0), 0.5)",
        "self.kept.mul_(0.5)\neval('self.kept.add_(x.mean(0))')",
        "self.kept.mul_(0.5).add_(x.sum(0), alpha=0.5 / len(x))",
        "self.kept.numpy()[:] += x.mean(0).numpy()",
        "for row in x:\n    self.kept += row / len(x)",
        "self.count += len(x)\nself.kept += (x.mean(0) - self.kept) * len(x) / self.count",
    ],
)
def test_a_running_mean_is_averaged_and_named_once(
    tmp_path: Path, forward: str, capfd: pytest.CaptureFixture[str]
) -> None:
    assert_as_one_worker(program(tmp_path, forward=forward), but="model.1.count")
    assert capfd.readouterr().out.count("The buffer '1.kept'") == 1


@pytest.mark.integration
@pytest.mark.parametrize(
    "add",
    [
        "self.total += x.sum(0)",
        "self.total += torch.einsum('bc->c', x)",
        "unread_add(self.total, x.sum(0))",
    ],
)
def test_a_total_and_its_count_are_merged_alike(tmp_path: Path, add: str) -> None:
    init = "self.register_buffer('total', torch.zeros(8))"
    forward = f"{add}\nself.count += len(x)\nself.kept.copy_(self.total / self.count)"
    kind = program(tmp_path, init=init, forward=forward)
    means = [train(kind, one, steps=STEPS).state.tensors["model.1.kept"] for one in (1, 2)]
    torch.testing.assert_close(*means)


@pytest.mark.integration
def test_a_layer_that_is_given_all_samples_counts_them_once(tmp_path: Path) -> None:
    step = "batch = [gathered(one, dist) for one in batch]\nx = batch[0]"
    assert_as_one_worker(program(tmp_path, step=step, forward="self.count += len(x)"))


OWN = {
    "hidden state": {
        "init": "self.own = torch.zeros(1, 8)",
        "forward": "y = y + self.own\nself.own = y.detach().tanh()",
    },
    "leaky state": {
        "init": "self.own = 0.0",
        "forward": "y = y + self.own\nself.own = 0.5 * self.own + x",
    },
    "state that reads as independent of the batch": {
        "init": "self.own = torch.zeros(8)",
        "forward": "y = y + self.own\nself.own = 0.5 * self.own + locals()['x']",
    },
    "preallocated rows": {
        "init": "self.own = torch.zeros(24, 8)",
        "forward": "y = y + self.own[: len(x)]\nself.own[: len(x)] = x",
    },
    "cursor": {
        "init": "self.own, self.bank = 0, torch.zeros(99, 8)",
        "forward": "y = y + self.bank[: len(x)]\nself.bank[self.own : self.own + len(x)] = x\nself.own += len(x)",
    },
    "count that is reduced where it is used": {
        "init": "self.own = 0",
        "step": "scale = 1 + dist.all_reduce(torch.tensor(layer.own)) / 50\nlayer.own += len(x)",
    },
    "count that is multiplied where it is used": {
        "init": "self.own = 0",
        "step": "scale = 1 + layer.own * dist.world_size / 50\nlayer.own += len(x)",
    },
}


@pytest.mark.integration
@pytest.mark.parametrize("name", OWN)
def test_a_worker_keeps_its_own_state(
    tmp_path: Path, name: str, capfd: pytest.CaptureFixture[str]
) -> None:
    assert_as_one_worker(program(tmp_path, **OWN[name]))
    assert capfd.readouterr().out.count("The attribute '1.own'") == 1


@pytest.mark.integration
@pytest.mark.usefixtures("strict_job")
@pytest.mark.parametrize(
    "step",
    [
        "keys, at = gathered(x, dist), int(layer.count)\nlayer.queue[:, at : at + len(keys)] = keys.T\n"
        "layer.count.fill_((at + len(keys)) % 48)",
        "center = add_up(x.sum(), dist) / (len(x) * dist.world_size)\nlayer.kept = 0.9 * layer.kept + 0.1 * center",
    ],
    ids=["MoCo", "DINO"],
)
def test_what_a_step_makes_equal_itself_needs_no_warning(tmp_path: Path, step: str) -> None:
    init = "self.register_buffer('queue', torch.zeros(6, 2**14))"
    assert_as_one_worker(program(tmp_path, init=init, step=step))


@pytest.mark.integration
@pytest.mark.parametrize(
    "after", ["layer.count.fill_(ids[1])", "eval('layer.count.fill_(ids[1])')"]
)
def test_a_buffer_that_is_updated_after_backward_ends_with_the_first_rank_s_value(
    tmp_path: Path, after: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    steps = Training.train
    monkeypatch.setattr(
        Training, "train", lambda loop, stepper: (steps(loop, stepper), loop.save_last())
    )
    kind = program(tmp_path, after=after)
    ranks = train(kind, 2, steps=STEPS).ranks
    assert [one.run.state.model.get_buffer("1.count") for one in ranks] == [14, 14]


def test_an_adapter_may_use_the_name_state_rules_for_something_else(
    tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    train(type("Older", (program(tmp_path),), {"state_rules": [1, 2]}), 2, steps=1)
    assert "state_rules is not a mapping" in capfd.readouterr().out


RESHAPED = {
    "broadcast": "self.grown = 0.5 * self.grown + 0.5 * x.mean(0)",
    "extended": "self.grown = torch.cat([self.grown, x.mean().view(1)])",
    "resized": "self.grown.resize_(8).copy_(x.mean(0))",
    "cast": "self.grown = self.grown.double() + len(x)",
}


@pytest.mark.integration
@pytest.mark.parametrize("name", RESHAPED)
def test_a_buffer_may_change_its_form(tmp_path: Path, name: str) -> None:
    init = "self.register_buffer('grown', torch.ones(1))"
    kind = program(tmp_path, init=init, forward=RESHAPED[name])
    begun = train(kind, 2, ranks=1, steps=2)
    assert train(kind, 2, steps=STEPS, before=begun).digest == assert_as_one_worker(kind).digest


@pytest.mark.integration("pipeline")
@pytest.mark.parametrize("strategy", ["fsdp", "pipeline", "local_sgd", "parameter_server"])
def test_no_strategy_refuses_state_without_a_rule(
    tmp_path: Path, strategy: str, capfd: pytest.CaptureFixture[str]
) -> None:
    init = "self.register_buffer('grown', torch.ones(1))\nself.own, self.calls, self.hidden = None, [], 0"
    forward = f"""
unread_lerp(self.kept, x.mean(0))
self.count.copy_((self.count + (x > 0).sum()) % 7)
y = y + (0 if self.own is None else self.own) + len(self.calls)
self.own = x.median()
self.calls.append(1)
vars(self).update(hidden=self.hidden + 1)
{RESHAPED["broadcast"]}"""
    kind = program(tmp_path, init=init, forward=forward)
    trained = train(kind, 2, steps=STEPS, distributed={"strategy": strategy})
    assert trained.state.tensors["model.1.grown"].shape == (8,)
    log = capfd.readouterr().out
    assert [log.count(f'{{"1.{one}": ') for one in ("kept", "count", "own")] == [1, 1, 1]

"""Torch's own strategies on our groups, generation after generation in one process."""

from __future__ import annotations

import copy
from collections.abc import Iterator
from typing import Any

import pytest
import torch
import torch.distributed as c10d
from torch import nn
from torch.distributed.fsdp import fully_shard
from torch.distributed.pipelining import PipelineStage, Schedule1F1B

from distroml.runtime.training.group.device import CPU
from distroml.runtime.training.group.process_group import RankGroup
from distroml.runtime.training.group.torch_bridge import TorchGroup, forget_all, mesh_of
from tests.runtime.worker.rank_threads import run_ranks

INPUTS = torch.arange(16.0).view(4, 4) / 16


@pytest.fixture
def model() -> Iterator[nn.Sequential]:
    yield nn.Sequential(nn.Linear(4, 5), nn.Linear(5, 4))
    forget_all()
    assert not c10d.is_initialized()


def gradients(model: nn.Module) -> Any:
    return torch.autograd.grad(nn.functional.mse_loss(model(INPUTS), INPUTS), [*model.parameters()])


def test_fully_shard_works_in_each_generation_and_leaves_no_groups(model: nn.Sequential) -> None:
    def work(group: RankGroup) -> tuple[RankGroup, list[torch.Tensor]]:
        row, column = divmod(group.rank, 2)
        across, along = group.sub([column, column + 2]), group.sub([2 * row, 2 * row + 1])
        mesh = mesh_of({"replica": across, "shard": along}, CPU)
        own: Any = fully_shard(copy.deepcopy(model), mesh=mesh)
        nn.functional.mse_loss(own(INPUTS[[group.rank]]), INPUTS[[group.rank]]).backward()
        return group, [(1 * one.grad).full_tensor() for one in own.parameters()]

    known = set()
    for _ in range(3):
        for group, found in run_ranks(4, work):
            torch.testing.assert_close(found, gradients(model))
            group.close()
        known.add(len(c10d.distributed_c10d._world.pg_map))
    assert len(known) == 1


def test_a_pipeline_runs_on_ranks_in_any_order(model: nn.Sequential) -> None:
    def work(world: RankGroup) -> list[Any]:
        group = world.sub([1, 0])
        layer = copy.deepcopy(model[group.rank])
        stage = PipelineStage(layer, group.rank, 2, CPU, group=TorchGroup(group))
        schedule = Schedule1F1B(stage, 4, nn.functional.mse_loss)
        if group.rank == 0:
            schedule.step(INPUTS)
        else:
            schedule.step(target=INPUTS)
        return [one.grad for one in layer.parameters()]

    last, first = run_ranks(2, work)
    torch.testing.assert_close(first + last, gradients(model))

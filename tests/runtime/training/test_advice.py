"""Mistakes that the runtime can only point out."""

from __future__ import annotations

from collections.abc import Callable

import pytest
import torch

from distroml.errors import DistroMLError
from distroml.runtime.training.adapter.ddp_hints import explaining_ddp_leftovers
from distroml.runtime.training.loop.evaluation import outcome
from tests.runtime.worker.loops import Plain, ranks_of, train


@pytest.mark.parametrize(
    "leftover",
    [
        lambda: torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(1, 1)),
        lambda: torch.distributed.init_process_group("gloo"),
        lambda: torch.utils.data.DistributedSampler(range(4)),
        torch.distributed.barrier,
    ],
)
def test_leftovers_of_ddp_get_the_advice_for_adapters(leftover: Callable[[], object]) -> None:
    with pytest.raises(DistroMLError, match="Leave out init_pro"), explaining_ddp_leftovers():
        leftover()


def test_other_errors_stay_as_they_are() -> None:
    with pytest.raises(ValueError, match="invalid literal"), explaining_ddp_leftovers():
        int("x")


@pytest.mark.integration
@pytest.mark.parametrize(("metric", "steps"), [("acuracy", [5, 20]), ("loss", [])])
def test_a_best_metric_that_is_not_reported_is_named_early_and_at_the_end(
    monkeypatch: pytest.MonkeyPatch, metric: str, steps: list[int]
) -> None:
    said: list[str] = []
    monkeypatch.setattr(outcome, "say", said.append)
    train(ranks_of(Plain, 2, checkpointing={"keep_best": 1, "best_metric": metric}), 20)
    for line, step in zip(said, steps, strict=True):
        assert f"is 'acuracy', which the job has not reported by step {step}," in line
        assert line.endswith("It reports: loss.")

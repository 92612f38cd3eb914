"""An adapter that makes all calls of ``dist``."""

from __future__ import annotations

from typing import Any

import pytest
import torch

import distroml
from distroml.errors import DistroMLError
from distroml.runtime.training.adapter.builtin.adapter import BuiltinAdapter
from distroml.runtime.training.state.train_state import TrainState
from distroml.runtime.training.step.dist import Dist
from tests.runtime.training.communication.all_calls import check_all

ENTRYPOINT = f"{__name__}:Talking"


class Talking(BuiltinAdapter):
    def set_up(self, dist: Dist) -> None:
        check_all(dist)
        with pytest.raises(DistroMLError, match="is for scripts"):
            distroml.communicator()

    def train_step(self, state: TrainState, batch: Any, dist: Dist) -> Any:
        inputs, targets = batch
        size = dist.world_size
        theirs = dist.send_recv(inputs, (dist.rank + 1) % size, (dist.rank - 1) % size)
        centre = dist.all_reduce(torch.mean(theirs, dim=0), "mean")
        result = super().train_step(state, (inputs - centre, targets), dist)
        own = dist.subgroup([dist.rank])
        assert own is not None
        with pytest.raises(DistroMLError, match=r"after dist\.backward"):
            own.all_reduce(centre)
        return result

"""Runs the adapter's ``train_step`` on a model that is partitioned across ranks.

Each stage runs ``train_step`` for each micro-batch, with the same seed and a model that computes only that stage. The
call is interrupted when the model returns or, on the last stage, at ``dist.backward``. So whatever it does earlier,
such as augmentation, autocast or freezing a layer, applies on all stages. Torch's random state passes from stage to
stage, as it would in one process.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor

from distroml.errors import DistroMLError
from distroml.runtime.training.state.modules.replaced_forward import forwarding as forwarding
from distroml.runtime.training.step.dist import Dist

_PLACE = ("rank", "world_size", "local_rank", "device", "shards")


class StageDone(BaseException):
    """Raised to leave ``train_step`` once this stage has done its share."""


class StageDist:
    """The restricted ``dist`` that ``train_step`` receives on a pipeline stage.

    Args:
        facts: the micro-batch's values of ``Dist`` attributes, such as ``step``, ``shard`` and ``samples``.
    """

    def __init__(self, dist: Dist, backward: Callable[..., None], **facts: int) -> None:
        vars(self).update({name: getattr(dist, name) for name in _PLACE}, **facts)
        self.backward = backward

    def __getattr__(self, name: str) -> Any:
        if not hasattr(Dist, name):
            raise AttributeError(f"dist has no attribute '{name}'")
        raise DistroMLError(
            f"With pipeline or tensor parallelism train_step cannot use dist.{name} before dist.backward: the workers are at "
            "different micro-batches. Give means to dist.backward(loss, name=value), or exchange them in evaluate."
        )


class UpdateDist:
    """The ``dist`` for a step's last call of ``train_step``, which continues to the optimizer."""

    def __init__(self, dist: Dist, backward: Callable[..., None]) -> None:
        self._dist, self.backward = dist, backward

    def __getattr__(self, name: str) -> Any:
        return getattr(self._dist, name)


def needs_one_pass(does: str) -> DistroMLError:
    return DistroMLError(
        f"train_step {does}. With pipeline or tensor parallelism it calls the model once and then dist.backward once, for "
        "each batch. Move further passes into the model, or use the strategy zero."
    )


def random_state(device: torch.device) -> list[Tensor]:
    """Return the states of torch's CPU generator and, on a GPU, of the device's generator."""
    on_gpu = [] if device.type == "cpu" else [torch.get_device_module(device).get_rng_state(device)]
    return [torch.get_rng_state(), *on_gpu]


def set_random_state(state: list[Tensor], device: torch.device) -> None:
    torch.set_rng_state(state[0])
    if device.type != "cpu":
        torch.get_device_module(device).set_rng_state(state[1], device)

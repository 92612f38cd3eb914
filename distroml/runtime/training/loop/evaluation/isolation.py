"""Undoes the side effects of an evaluation.

After a failure some ranks evaluate again and others are given the state, so side effects would make
them diverge. What it changes on purpose, such as rates, ``requires_grad`` and the user's values,
stays.
"""

from __future__ import annotations

import copy
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn

from distroml.runtime.training.state import lr_schedule
from distroml.runtime.training.state.changes.places import places_of
from distroml.runtime.training.state.changes.shared import Shared, shared_of
from distroml.runtime.training.state.changes.snapshot import Snapshot
from distroml.runtime.training.state.modules import modes
from distroml.runtime.training.state.train_state import TrainState, param_groups_of, schedulers_of
from distroml.runtime.training.state.values.plain_values import Aside
from distroml.runtime.training.torch_compat import NormBase, buffer_table

_SETTINGS: tuple[tuple[Callable[[], Any], Callable[[Any], object]], ...] = (
    (torch.is_grad_enabled, torch.set_grad_enabled),
    (torch.get_default_dtype, torch.set_default_dtype),
    (torch.get_num_threads, torch.set_num_threads),
    (torch.get_float32_matmul_precision, torch.set_float32_matmul_precision),
    (torch.get_deterministic_debug_mode, torch.set_deterministic_debug_mode),
    *(
        (
            partial(torch.is_autocast_enabled, one.type),
            partial(torch.set_autocast_enabled, one.type),
        )
        for one in filter(None, (torch.device("cpu"), torch.accelerator.current_accelerator()))
    ),
)
"""Settings of the process that change what a training step computes: how to read each and how to set it."""


@contextmanager
def measuring(state: TrainState) -> Iterator[None]:
    """Wrap an evaluation. If it raises it will be repeated, so all its changes are undone."""
    settings = [read() for read, _ in _SETTINGS]
    statistics = [_Statistics(module) for module in _moving(state.model)]
    undo, counted = _undo(state), _counted(state.model)
    try:
        called = state.module if isinstance(state.module, nn.Module) else state.model
        with modes.kept(state.model, called):
            yield
    except BaseException:
        undo()
        raise
    finally:
        for (read, put), value in zip(_SETTINGS, settings, strict=True):
            if read() != value:
                put(value)
        _release_from_inference(state.model.modules())
        for one in statistics:
            one.put_back()
        for shared, values in counted:
            shared.put(values)


def _counted(model: nn.Module) -> list[tuple[Shared, Tensor]]:
    """What forward passes change, with its values. Each worker would count its own share of the held-out samples."""
    places = places_of(model)
    if places is None or not places.all or places.adapter.spec.resources.workers == 1:
        return []
    return [
        (one, one.flat().clone())
        for one in shared_of(dict(model.named_modules()), places)
        if one.place.is_shared and one.place.changes_early and not one.place.changes_in_evaluation
    ]


class _Statistics:
    """Running statistics of one layer that trains."""

    def __init__(self, layer: nn.Module) -> None:
        self._layer = layer
        self._before = {
            name: buffer.clone()
            for name, buffer in buffer_table(layer).items()
            if buffer is not None
        }

    def put_back(self) -> None:
        """Restore them, unless they were recomputed as ``torch.optim.swa_utils.update_bn`` does."""
        counted = self._layer.num_batches_tracked
        if counted is None or not 0 < self._before["num_batches_tracked"] < counted:
            return
        for name, values in self._before.items():
            buffer = buffer_table(self._layer)[name]
            assert buffer is not None
            buffer.copy_(values)


def _moving(model: nn.Module) -> Iterable[nn.Module]:
    """Layers whose statistics a forward pass updates unless somebody calls ``eval``."""
    for module in model.modules():
        if isinstance(module, NormBase) and module.training and module.track_running_stats:
            yield module


def _undo(state: TrainState) -> Callable[[], None]:
    """Prepare to undo even the changes that the user's code may make on purpose."""
    values = copy.deepcopy(state.values)
    options = [
        {name: copy.deepcopy(value) for name, value in group.items() if name != "params"}
        for group in param_groups_of(state)
    ]
    aside = Aside()
    schedules = {name: lr_schedule.dump(one, aside) for name, one in schedulers_of(state).items()}
    places = places_of(state.model)
    attributes = None if places is None else Snapshot(places, state.model.modules())

    def undo() -> None:
        if attributes is not None:
            attributes.put_back()
        state.values = values
        for group, former in zip(param_groups_of(state), options, strict=False):
            group.update(former)
        for name, one in schedulers_of(state).items():
            lr_schedule.load(one, schedules[name], aside.tensors)

    return undo


def _release_from_inference(modules: Iterable[nn.Module]) -> None:
    """What a module made under ``torch.inference_mode`` and kept (a mask, a table of positions) cannot be trained with."""
    for module in modules:
        for place in (buffer_table(module), vars(module)):
            for name, value in place.items():
                if isinstance(value, Tensor) and value.is_inference():
                    place[name] = value.clone()

"""Undoes the side effects of an evaluation.

After a failure, some ranks evaluate again while others receive the state, so side effects would make them diverge.
Deliberate changes remain, such as learning rates, ``requires_grad`` and the user's values.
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
from distroml.runtime.training.state.changes.place import Place
from distroml.runtime.training.state.changes.places import places_of
from distroml.runtime.training.state.changes.shared import Shared, shared_of
from distroml.runtime.training.state.changes.snapshot import Snapshot
from distroml.runtime.training.state.modules import modes
from distroml.runtime.training.state.train_state import TrainState, param_groups_of, schedulers_of
from distroml.runtime.training.state.values.plain_values import Aside
from distroml.runtime.training.step.undo.caches import CacheSnapshot
from distroml.runtime.training.step.undo.log import UndoLog
from distroml.runtime.training.torch_compat import NormBase, buffer_table

_SETTINGS: tuple[tuple[Callable[[], Any], Callable[[Any], object]], ...] = (
    (torch.is_grad_enabled, torch.set_grad_enabled),
    (torch.get_default_dtype, torch.set_default_dtype),
    (torch.get_num_threads, torch.set_num_threads),
    (torch.get_float32_matmul_precision, torch.set_float32_matmul_precision),
    (torch.get_deterministic_debug_mode, torch.set_deterministic_debug_mode),
    *(
        (
            partial(torch.is_autocast_enabled, device.type),
            partial(torch.set_autocast_enabled, device.type),
        )
        for device in filter(None, (torch.device("cpu"), torch.accelerator.current_accelerator()))
    ),
)
"""A getter and a setter for each process setting that affects the results of a training step."""


@contextmanager
def isolated(state: TrainState) -> Iterator[None]:
    """Undo the side effects of the enclosed evaluation. If it raises, it will be repeated, so all its changes are undone."""
    side_effects, intended_changes = _log_side_effects(state), _log_intended_changes(state)
    try:
        called = state.module if isinstance(state.module, nn.Module) else state.model
        with modes.kept(state.model, called):
            yield
    except BaseException:
        intended_changes.rollback()
        raise
    finally:
        side_effects.rollback()


def _log_side_effects(state: TrainState) -> UndoLog:
    """Return an undo log for the process's settings, and for what forward passes change."""
    undo = UndoLog()
    for shared, values in _counted(state.model):
        undo.push(partial(shared.put, values))
    undo.push(CacheSnapshot(_persistent_caches(state.model)).restore)
    for module in _moving(state.model):
        undo.push(_Statistics(module).restore)
    undo.push(lambda: _release_from_inference(state.model.modules()))
    for read, write in _SETTINGS:
        undo.push(partial(_restore_setting, read, write, read()))
    return undo


def _log_intended_changes(state: TrainState) -> UndoLog:
    """Return an undo log for what the user's code may change on purpose: schedulers, options, values and attributes."""
    undo, aside = UndoLog(), Aside()
    schedules = {
        name: lr_schedule.dump(scheduler, aside) for name, scheduler in schedulers_of(state).items()
    }
    options = [
        {name: copy.deepcopy(value) for name, value in group.items() if name != "params"}
        for group in param_groups_of(state)
    ]

    def restore_optimizers() -> None:
        for group, former in zip(param_groups_of(state), options, strict=False):
            group.update(former)
        for name, scheduler in schedulers_of(state).items():
            lr_schedule.load(scheduler, schedules[name], aside.tensors)

    undo.push(restore_optimizers)
    undo.push(partial(setattr, state, "values", copy.deepcopy(state.values)))
    if (places := places_of(state.model)) is not None:
        undo.push(Snapshot(places, state.model.modules()).put_back)
    return undo


def _restore_setting(read: Callable[[], Any], write: Callable[[Any], object], value: Any) -> None:
    if read() != value:
        write(value)


def _counted(model: nn.Module) -> list[tuple[Shared, Tensor]]:
    """Return the shared values that forward passes change, each with a copy.

    They must be restored, because each worker would update them from its own held-out samples.
    """
    places = places_of(model)
    if places is None or not places.all or places.adapter.spec.resources.workers == 1:
        return []
    return [
        (shared, shared.flat().clone())
        for shared in shared_of(dict(model.named_modules()), places)
        if shared.place.is_shared
        and shared.place.changes_early
        and not shared.place.changes_in_evaluation
    ]


def _persistent_caches(model: nn.Module) -> list[list[Place]]:
    """Return the caches with a persistent buffer, which must be the same on all workers in the next checkpoint."""
    places = places_of(model)
    if places is None or places.adapter.spec.resources.workers == 1:
        return []
    return [cache for cache in places.buffer_caches if any(part.is_saved_buffer for part in cache)]


class _Statistics:
    """A copy of the running statistics of one layer in training mode."""

    def __init__(self, layer: nn.Module) -> None:
        self._layer = layer
        self._before = {
            name: buffer.clone()
            for name, buffer in buffer_table(layer).items()
            if buffer is not None
        }

    def restore(self) -> None:
        """Restore the statistics, unless they were recomputed as by ``torch.optim.swa_utils.update_bn``."""
        counted = self._layer.num_batches_tracked
        if counted is None or not 0 < self._before["num_batches_tracked"] < counted:
            return
        for name, values in self._before.items():
            buffer = buffer_table(self._layer)[name]
            assert buffer is not None
            buffer.copy_(values)


def _moving(model: nn.Module) -> Iterable[nn.Module]:
    """Yield the normalization layers whose running statistics a forward pass would update."""
    for module in model.modules():
        if isinstance(module, NormBase) and module.training and module.track_running_stats:
            yield module


def _release_from_inference(modules: Iterable[nn.Module]) -> None:
    """Clone the tensors that modules cached under ``torch.inference_mode``, so that training can use them."""
    for module in modules:
        for place in (buffer_table(module), vars(module)):
            for name, value in place.items():
                if isinstance(value, Tensor) and value.is_inference():
                    place[name] = value.clone()

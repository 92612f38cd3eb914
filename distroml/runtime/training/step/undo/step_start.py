"""Copies the lightweight state at the start of a step, so that an interrupted step can be repeated."""

from __future__ import annotations

import copy
import zlib
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from itertools import islice
from typing import Any

from torch import Tensor, nn
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler

from distroml.runtime.training.state import arithmetic_flags
from distroml.runtime.training.state.changes.places import places_of
from distroml.runtime.training.state.changes.snapshot import Snapshot
from distroml.runtime.training.state.train_state import TrainState, by_name, optimizers_of
from distroml.runtime.training.torch_compat import STEP_COUNT

_ADD = "add_param_group"
_COUNTERS = ("last_epoch", STEP_COUNT)
MAX_COPIED_ITEMS = 1024
"""The size of the largest scheduler list or dict that is copied.

A scheduler's lists have one item per parameter group. A longer list is a constant table of rates.
"""


class StepStart:
    """A copy of the state at the start of a step, excluding weights and optimizer tensors.

    It covers the user's values, the optimizers' options, the schedulers, the loss scale, each module's training mode,
    and the attributes of layers and of the adapter.

    Args:
        may_repeat: whether an earlier attempt at this step may have been interrupted on any rank.
    """

    def __init__(
        self, state: TrainState, modules: Iterable[nn.Module], *, may_repeat: bool = False
    ) -> None:
        self._values = copy.deepcopy(state.values)
        self._scale = copy.copy(state.loss_scale)
        self.schedulers = SchedulerSnapshot(state.scheduler)
        self._options = {
            name: [_options_of(group) for group in optimizer.param_groups]
            for name, optimizer in optimizers_of(state).items()
        }
        built = state.built.groups if may_repeat and state.built else {}
        self._settled = {
            name: len(built.get(name, groups)) for name, groups in self._options.items()
        }
        """How many groups of each optimizer are certain to be older than this step."""
        settled = [
            options for name, n in self._settled.items() for options in self._options[name][:n]
        ]
        self.options_digest = zlib.crc32(repr(list(map(numbers_of, settled))).encode())
        """A hash of the optimizers' numeric options, such as learning rates, for comparing ranks."""
        self._modes = [(module, module.training) for module in modules]
        places = places_of(state.model)
        trained = [module for module, _ in self._modes]
        self._snapshot = None if places is None else Snapshot(places, trained)

    def restore(self, state: TrainState) -> None:
        """Restore the copied state. This also runs between the parts of a batch, so that all start identically."""
        state.values = copy.deepcopy(self._values)
        state.loss_scale = copy.copy(self._scale)
        for name, optimizer in optimizers_of(state).items():
            saved_options = self._options.get(name, [])
            for group, options in zip(optimizer.param_groups, saved_options, strict=False):
                group.update(_options_of(options))
        if arithmetic_flags.rewinds_schedulers():
            self.schedulers.restore()
        for module, training in self._modes:
            module.training = training
        if self._snapshot:
            self._snapshot.put_back()

    @contextmanager
    def adding_groups_once(self, state: TrainState) -> Iterator[None]:
        """Make ``add_param_group`` idempotent for groups added in this step, while the context is active.

        Removing the group in ``restore`` would lose it where the user's code remembers having added it.
        """
        with ExitStack() as stack:
            for name, optimizer in optimizers_of(state).items():
                is_usual = isinstance(optimizer, Optimizer) and _ADD not in vars(optimizer)
                if is_usual and name in self._options:
                    vars(optimizer)[_ADD] = partial(self._add_once, name, optimizer)
                    stack.callback(vars(optimizer).pop, _ADD, None)
                if is_usual and self._snapshot and self._snapshot.has_tensors:
                    stack.enter_context(optimizer.register_step_pre_hook(self._release))
            yield

    def _release(self, *_: object) -> None:
        """Release the copied tensors just before an optimizer steps.

        From then on a rollback needs a copy of the whole state anyway, so a moving average of the weights need not be
        copied here.
        """
        assert self._snapshot is not None
        self._snapshot.release_tensors()

    def _add_once(self, name: str, optimizer: Optimizer, param_group: dict[str, Any]) -> None:
        if isinstance(param_group["params"], Iterator):
            param_group["params"] = list(param_group["params"])
        saved_options = self._options[name]
        pairs = zip(optimizer.param_groups, saved_options, strict=False)
        for group, options in islice(pairs, self._settled[name], None):
            if _parameter_ids(group) == _parameter_ids(param_group):
                group.update(_options_of(options))
                return
        type(optimizer).add_param_group(optimizer, param_group)
        saved_options += map(_options_of, optimizer.param_groups[len(saved_options) :])


class SchedulerSnapshot:
    """A copy of the attributes of schedulers, including nested ones, which can undo a call of ``step``.

    Each training step takes one, so it is a shallow copy and not a ``state_dict``.
    """

    def __init__(self, schedulers: Any) -> None:
        self._attributes: dict[int, tuple[dict[str, Any], dict[str, Any]]] = {}
        for scheduler in by_name(schedulers).values():
            self._add(scheduler)

    def restore(self) -> None:
        """Restore the schedulers if any has stepped.

        Otherwise their changes remain, such as the entries for a newly added parameter group.
        """
        pairs = self._attributes.values()
        if all(live.get(name) == saved.get(name) for live, saved in pairs for name in _COUNTERS):
            return
        for live, saved in pairs:
            live.clear()
            live.update(_copied(saved))

    def _add(self, scheduler: object) -> None:
        live = getattr(scheduler, "__dict__", {})
        self._attributes[id(scheduler)] = live, _copied(live)
        for value in live.values():
            for item in value if _is_short_sequence(value) else (value,):
                if isinstance(item, LRScheduler) and id(item) not in self._attributes:
                    self._add(item)


def _copied(attributes: dict[str, Any]) -> dict[str, Any]:
    return {name: _copy_if_small(value) for name, value in attributes.items()}


def _copy_if_small(value: Any) -> Any:
    if isinstance(value, list | dict) and len(value) <= MAX_COPIED_ITEMS:
        return value.copy()
    return value.clone() if type(value) is Tensor and value.numel() == 1 else value


def _is_short_sequence(value: Any) -> bool:
    return type(value) in (list, tuple) and len(value) <= MAX_COPIED_ITEMS


def _parameter_ids(group: dict[str, Any]) -> list[int]:
    """Return the ids of a group's parameters, given as one tensor, several, or (name, tensor) pairs."""
    entries = [group["params"]] if isinstance(group["params"], Tensor) else group["params"]
    return [id(entry[1] if isinstance(entry, tuple) else entry) for entry in entries]


def _options_of(group: dict[str, Any]) -> dict[str, Any]:
    return {
        name: value.clone() if isinstance(value, Tensor) else value
        for name, value in group.items()
        if name != "params"
    }


def numbers_of(options: dict[str, Any]) -> dict[str, list[float]]:
    """Return the options that are numbers or sequences of numbers, each as a list of floats."""
    numbers = {}
    for name, value in options.items():
        with suppress(TypeError, ValueError):  # such as a string, None, or a user-defined object
            numbers[name] = [*map(float, value if isinstance(value, (tuple, list)) else (value,))]
    return numbers

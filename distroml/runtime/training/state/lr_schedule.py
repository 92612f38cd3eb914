"""Steps PyTorch learning rate schedulers, and serializes their state as plain values."""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor
from torch.optim.lr_scheduler import LRScheduler, ReduceLROnPlateau

from distroml.runtime.training.state.train_state import by_name
from distroml.runtime.training.state.values.plain_values import Aside, from_plain, to_plain


def advance(schedulers: Any, loss: float) -> None:
    """Step each scheduler to set the learning rates of the next training step.

    Args:
        schedulers: ``TrainState.scheduler``: one, several or none.
        loss: mean over the global batch, for schedulers that go by it.
    """
    for scheduler in by_name(schedulers).values():
        _copy_shared_rates(scheduler)
        if isinstance(scheduler, ReduceLROnPlateau):
            scheduler.step(loss)
        else:
            scheduler.step()


def dump(scheduler: LRScheduler, aside: Aside) -> Any:
    """Serialize a scheduler's state as plain values, with its tensors in ``aside``."""
    _copy_shared_rates(scheduler)
    return to_plain(scheduler.state_dict(), "scheduler", aside)


def load(
    scheduler: LRScheduler,
    values: Any,
    aside: dict[str, Tensor] | None = None,
    device: torch.device | None = None,
) -> None:
    """Restore the output of ``dump`` into a scheduler that was built the same way."""
    saved = from_plain(values, aside, device)
    scheduler.load_state_dict(_overlay(scheduler.state_dict(), saved))


def _copy_shared_rates(scheduler: LRScheduler) -> None:
    """Give a scheduler its own copies of the optimizer's rates, if those are tensors.

    torch 2.8 shares them until a state is loaded, so a restored state would differ from its original. Newer releases copy them too.
    """
    groups = getattr(getattr(scheduler, "optimizer", None), "param_groups", ())
    rates = [group.get(name) for group in groups for name in ("lr", "initial_lr")]
    if shared := {id(rate) for rate in rates if isinstance(rate, Tensor)}:
        _copy_in_lists(scheduler.state_dict(), shared)  # these lists are the scheduler's own


def _copy_in_lists(state: dict[str, Any], shared: set[int]) -> None:
    for items in state.values():
        for at, item in enumerate(items if isinstance(items, list) else ()):
            if id(item) in shared:
                items[at] = item.clone()
            elif isinstance(item, dict):  # the state of a chained scheduler
                _copy_in_lists(item, shared)


def _overlay(built: Any, saved: Any) -> Any:
    """Return ``saved``, reusing the objects in ``built``, such as the user's own, where values are equal."""
    if isinstance(built, Tensor) or isinstance(saved, Tensor):
        return saved
    if isinstance(built, dict) and isinstance(saved, dict):
        merged = {key: _overlay(built.get(key), value) for key, value in saved.items()}
        return built if type(built) is not dict and merged == built else merged
    if isinstance(built, list) and isinstance(saved, list) and len(built) == len(saved):
        return [_overlay(item, other) for item, other in zip(built, saved, strict=True)]
    return built if built == saved else saved

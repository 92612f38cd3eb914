"""Reads the learning rate for the ``lr`` metric. Optimizers that derive their own rates may have none."""

from __future__ import annotations

from distroml.runtime.training.state.train_state import TrainState, param_groups_of


def lr_metric(state: TrainState) -> dict[str, float]:
    """Return the ``lr`` metric from the first parameter group with a numeric rate, or an empty dict."""
    for group in param_groups_of(state):
        try:
            return {"lr": float(group["lr"])}
        except (KeyError, TypeError, ValueError, RuntimeError):  # such as None, or a function
            continue
    return {}

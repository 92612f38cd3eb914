"""The metric ``lr``. An optimizer need not have one: some derive their rates themselves."""

from __future__ import annotations

from distroml.runtime.training.state.train_state import TrainState, param_groups_of


def lr_metric(state: TrainState) -> dict[str, float]:
    """The rate of the first parameter group that has a single number as its ``lr``; empty if none has."""
    for group in param_groups_of(state):
        try:
            return {"lr": float(group["lr"])}
        except (KeyError, TypeError, ValueError, RuntimeError):  # such as None, or a function
            continue
    return {}

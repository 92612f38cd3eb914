"""Strips wrapper prefixes from the names in checkpoints of earlier versions, for a job that starts from one.

Names inside the user's own values are left unchanged, since the user's code chose them.
"""

from __future__ import annotations

from typing import Any

from distroml.runtime.checkpoint.format.manifest import (
    MODEL_PREFIX,
    OPTIMIZER_PREFIX,
    STRATEGY_PREFIX,
    VALUES_PREFIX,
)
from distroml.runtime.training.state import arithmetic_flags
from distroml.runtime.training.state.modules.module_names import unwrapped
from distroml.runtime.training.state.train_state import StateBlob

_BY_PARAMETER = (MODEL_PREFIX, OPTIMIZER_PREFIX, f"{VALUES_PREFIX}gradients/", STRATEGY_PREFIX)
"""The prefixes of tensors that are looked up by parameter name."""
_PRIVATE = f"{STRATEGY_PREFIX}worker."
"""The prefix of per-worker tensors. Stored values refer to these tensors by name, so they are not renamed."""


def present_name(name: str) -> str:
    """Return the current name of a tensor that an earlier version stored as ``name``."""
    is_ours = name.startswith(_BY_PARAMETER) and not name.startswith(_PRIVATE)
    return unwrapped(name) if is_ours and arithmetic_flags.strips_wrapper_names() else name


def renamed(blob: StateBlob) -> StateBlob:
    """Return ``blob`` with current names. Optimizer values stay, since ``optimizer_state`` accepts both forms."""
    values = dict(blob.values)
    if "model" in values:
        values["model"] = _of_model(values["model"])
    if "dtypes" in values:
        values["dtypes"] = {present_name(name): dtype for name, dtype in values["dtypes"].items()}
    if "carried" in values:
        values["carried"] = {name: _of_carried(saved) for name, saved in values["carried"].items()}
    return StateBlob(
        {present_name(name): tensor for name, tensor in blob.tensors.items()},
        values,
        {present_name(name): region for name, region in blob.regions.items()},
    )


def _of_carried(saved: Any) -> Any:
    is_ours = isinstance(saved, dict) and saved.keys() == {"tensors", "values"}
    return saved | {"values": _of_model(saved["values"])} if is_ours else saved


def _of_model(values: dict[str, Any]) -> dict[str, Any]:
    result = dict(values)
    if "changed" in result:
        result["changed"] = {what: _rekeyed(by_name) for what, by_name in result["changed"].items()}
    if "unlisted" in result:
        result["unlisted"] = _rekeyed(result["unlisted"])
    return result


def _rekeyed(by_name: dict[str, Any]) -> dict[str, Any]:
    return {unwrapped(name): value for name, value in by_name.items()}

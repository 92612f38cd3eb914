"""The settings that a job was built with, as each of its checkpoints records them.

A saved optimizer or scheduler mixes settings with progress: a low rate may have been asked for, or be the work of a schedule.
Comparing what two jobs had before their first step tells the two apart, whatever code or field the settings came from.
"""

from __future__ import annotations

import contextlib
import hashlib
import json
from collections.abc import Iterator, Mapping
from numbers import Real
from typing import Any, Final

import msgspec
import torch
from torch import Tensor, nn
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler

from distroml.common.decoders import convert
from distroml.runtime.training import torch_compat
from distroml.runtime.training.adapter.base import FrameworkAdapter
from distroml.runtime.training.frameworks.arrays.optimizer import ArrayOptimizer
from distroml.runtime.training.loop.lr_scheduling import schedulers_in
from distroml.runtime.training.state.adapter_state import Carried
from distroml.runtime.training.state.train_state import TrainState, optimizers_of, schedulers_of
from distroml.spec import JobSpec
from distroml.spec.frameworks.fine_tunes.optimizer_checks import TORCH_OPTIMIZERS, optim_args_of

SETTINGS_VALUE: Final = "distroml.settings"
"""The record's key among the values of a checkpoint."""
ATTRIBUTE: Final = "self."
"""The name prefix for objects that the adapter holds in attributes."""
MAX_FIELD_CHARACTERS: Final = 200
MAX_ELEMENTS: Final = 1024
"""The most elements in a tensor or list that is treated as a setting."""
MAX_DEPTH: Final = 6
_SECTIONS: Final = (
    "model", "model_options", "dataset", "dataset_options", "hyperparameters", "precision", "seed", "steps", "huggingface",
)  # fmt: skip

Options = dict[str, Any]


class OptimizerSettings(msgspec.Struct, frozen=True):
    kind: str
    """The optimizer's base class name. Optimizers with the same one can use each other's state."""
    groups: list[Options]


class SchedulerSettings(msgspec.Struct, frozen=True):
    """The class names and states of a scheduler, followed by those of its nested schedulers."""

    kinds: list[str]
    states: list[Options]


class Settings(msgspec.Struct, frozen=True):
    """A job's settings as built, before it loaded any state or took any step."""

    fields: dict[str, str]
    """The fields of its specification that say what is trained, as text by their paths."""
    optimizers: dict[str, OptimizerSettings]
    schedulers: dict[str, SchedulerSettings]
    variant: str = ""
    """The details of a fine-tune's optimizer that its class does not determine, such as the precision of its state."""
    values: Options = {}
    """The adapter's numeric attributes and small buffers; see ``adapter_values``."""

    def encoded(self) -> str:
        """Serialize the settings to a string that preserves infinities, unlike a manifest's own JSON."""
        return json.dumps(msgspec.to_builtins(self), separators=(",", ":"))


def settings_in(values: Mapping[str, Any]) -> Settings | None:
    """Return the settings recorded in a checkpoint's values, or None for those of release d87c5ace and earlier."""
    text = values.get(SETTINGS_VALUE)
    return None if text is None else convert(json.loads(text), Settings)


def settings_of(spec: JobSpec, adapter: FrameworkAdapter, state: TrainState) -> Settings:
    """Return the current settings of a state and its adapter."""
    optimizers, schedulers = all_optimizers(adapter, state), all_schedulers(adapter, state)
    return Settings(
        fields=_fields_of(spec),
        optimizers={
            name: OptimizerSettings(_kind_of(optimizer), options_of(optimizer))
            for name, optimizer in optimizers.items()
        },
        schedulers={name: _described(scheduler) for name, scheduler in schedulers.items()},
        variant=_variant(spec),
        values=adapter_values(adapter, state) if spec.entrypoint else {},
    )


def all_optimizers(adapter: FrameworkAdapter, state: TrainState) -> dict[str, Optimizer]:
    """Return the optimizers of the state and of the adapter's attributes, by name."""
    return optimizers_of(state) | _attributes(adapter, state, Optimizer)


def all_schedulers(adapter: FrameworkAdapter, state: TrainState) -> dict[str, Any]:
    """Return the schedulers of the state and of the adapter's attributes, by name."""
    return schedulers_of(state) | _attributes(adapter, state, LRScheduler)


def groups_of(optimizer: Optimizer) -> list[Options]:
    """Return the dictionaries in which an optimizer has its options."""
    is_foreign = isinstance(optimizer, ArrayOptimizer)
    return [optimizer.hyperparameters] if is_foreign else optimizer.param_groups


def options_of(optimizer: Optimizer) -> list[Options]:
    """Return the options of each parameter group in their comparable form."""
    return [_without(group, "params", "param_names") for group in groups_of(optimizer)]


def helpers_of(adapter: FrameworkAdapter, state: TrainState) -> dict[str, Any]:
    """Return the adapter's other attributes with a ``state_dict``, such as an average of the weights."""
    return {
        name: helper
        for name, helper in _attributes(adapter, state, object).items()
        if not isinstance(helper, nn.Module | Optimizer | LRScheduler)
    }


def adapter_values(adapter: FrameworkAdapter, state: TrainState) -> Options:
    """Return the numbers and small buffers that an adapter may have made from its options, and that a checkpoint may replace."""
    tables: dict[str, Any] = {"self": vars(adapter), "state.values": state.values}
    for name, optimizer in all_optimizers(adapter, state).items():
        tables[f"optimizer {name}".rstrip()] = getattr(optimizer, "__dict__", {})
    for name, helper in helpers_of(adapter, state).items():
        with contextlib.suppress(Exception):  # it may have no state before its first use
            tables[name] = dict(helper.state_dict())
    values: Options = {
        f"{owner}.{key}": comparable(value)
        for owner, table in tables.items()
        for key, value in table.items()
        if _is_numeric(value)
    }
    if adapter.spec.model_options or adapter.spec.dataset_options:
        for name, module in (
            {"model": state.model} | _attributes(adapter, state, nn.Module)
        ).items():
            values |= _buffers(name, module)
    return values


def comparable(value: Any, depth: int = MAX_DEPTH) -> Any:
    """Return ``value`` as it would be after a JSON round trip, or None if it cannot be a setting."""
    if isinstance(value, Tensor):
        is_readable = type(value) is Tensor and value.layout is torch.strided and not value.is_meta
        is_small = is_readable and not value.is_quantized and value.numel() <= MAX_ELEMENTS
        value = value.tolist() if is_small else None
    if type(value) in (bool, int, str):
        return value
    if isinstance(value, Real):
        return float(value) if value == value else None  # NaN would always look changed
    if not depth or not isinstance(value, Mapping | list | tuple) or len(value) > MAX_ELEMENTS:
        return None
    if isinstance(value, Mapping):
        return {str(key): comparable(item, depth - 1) for key, item in value.items()}
    return [comparable(item, depth - 1) for item in value]


def differing(before: Mapping[str, Any], now: Mapping[str, Any]) -> list[str]:
    """Return the keys of ``now`` that are missing from ``before`` or have a different value there."""
    return [key for key, value in now.items() if key not in before or before[key] != value]


def _is_numeric(value: Any) -> bool:
    """Return whether ``value`` is a number or a short list of numbers."""
    is_short_list = type(value) is list and 0 < len(value) <= MAX_ELEMENTS
    return all(isinstance(item, Real) for item in (value if is_short_list else [value]))


def _attributes(adapter: FrameworkAdapter, state: TrainState, kind: type) -> dict[str, Any]:
    attributes = Carried(adapter).beside(state)
    return {
        ATTRIBUTE + name: value for name, value in attributes.items() if isinstance(value, kind)
    }


def _buffers(prefix: str, model: nn.Module) -> Iterator[tuple[str, str]]:
    for path, module in model.named_modules(prefix=prefix):
        if not getattr(module, "track_running_stats", False):
            for name, buffer in module.named_buffers(path, recurse=False):
                if (values := comparable(buffer)) is not None:
                    yield name, _digest(json.dumps(values))


def _without(table: Any, *keys: str) -> Options:
    items = table.items() if isinstance(table, Mapping) else ()
    return {str(key): comparable(value) for key, value in items if key not in keys}


def _kind_of(optimizer: Optimizer) -> str:
    """Return the name of the optimizer's most basic torch class (``Adam`` for AdamW), or else of its own class."""
    bases = [base for base in type(optimizer).__mro__ if base is not Optimizer]
    of_torch = [base for base in bases if base.__module__.startswith("torch.optim.")]
    return (of_torch[-1] if of_torch else type(optimizer)).__name__


def _variant(spec: JobSpec) -> str:
    if spec.huggingface is None or (args := spec.huggingface.args).optim in TORCH_OPTIMIZERS:
        return ""
    name = "adamw_8bit" if args.optim == "adamw_bnb_8bit" else args.optim  # two names for one
    targets = args.optim_target_modules
    in_order = sorted(targets) if isinstance(targets, tuple) else targets
    return json.dumps([name, optim_args_of(args), in_order], sort_keys=True)


def _described(scheduler: Any) -> SchedulerSettings:
    parts = list(schedulers_in(scheduler))
    states: list[Options] = [{} for _ in parts]
    for state, part in zip(states, parts, strict=True):
        with contextlib.suppress(Exception):  # it may have no state before its first step
            state |= _without(part.state_dict(), torch_compat.INNER_SCHEDULERS)
    return SchedulerSettings([type(part).__name__ for part in parts], states)


def _fields_of(spec: JobSpec) -> dict[str, str]:
    sections = {name: msgspec.to_builtins(getattr(spec, name)) for name in _SECTIONS}
    fields = dict(_fields(sections)) | {"resources.workers": str(spec.resources.workers)}
    if spec.env:  # checkpoints get passed around, so they do not have its values
        fields["env"] = _digest(json.dumps(spec.env, sort_keys=True))
    return fields


def _fields(section: Mapping[str, Any], prefix: str = "") -> Iterator[tuple[str, str]]:
    for name, value in section.items():
        if isinstance(value, dict):
            yield from _fields(value, f"{prefix}{name}.")
        elif value is not None:
            text = json.dumps(value)
            yield prefix + name, text if len(text) <= MAX_FIELD_CHARACTERS else _digest(text)


def _digest(text: str) -> str:
    return f"sha256:{hashlib.sha256(text.encode()).hexdigest()[:16]}"

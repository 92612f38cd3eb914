"""Serializes optimizer state by parameter name, so it can be sharded, hashed and compared like the model.

Per-parameter tensors are named ``<parameter>.<slot>``, and everything else is stored as plain values. Parameters
outside the model, such as float32 master weights, are named by group and index and are saved too.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import partial
from itertools import chain
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from distroml.errors import DistroMLError
from distroml.runtime.training.state.modules.module_names import own_names, unwrapped
from distroml.runtime.training.state.values.memory_layout import (
    kept_strides,
    laid_out,
    usual_strides,
)
from distroml.runtime.training.state.values.plain_values import Aside, from_plain, to_plain

OWN_SLOT = "#value"
"""The slot that stores the value of a parameter that belongs to no model."""
FURTHER_STATE = "#state"
"""The slot prefix for a wrapper optimizer's second ``state``, which only sharding strategies save."""
WHOLE_VALUE = "whole"
"""Key of a ``state_dict`` that does not have torch's usual form."""
Groups = list[list[str]]
"""Names of the parameters in each group."""


def groups_of(optimizer: Optimizer, named: Mapping[str, nn.Parameter]) -> Groups:
    """Return the parameter names of each optimizer group. Those not in ``named`` become ``#group.index``."""
    name_of = {id(parameter): name for name, parameter in named.items()}
    return [
        [
            name_of.get(id(parameter), f"#{number}.{place}")
            for place, parameter in enumerate(group["params"])
        ]
        for number, group in enumerate(optimizer.param_groups)
    ]


def dump(
    optimizer: Optimizer, named: Mapping[str, nn.Parameter], built: Groups, aside: Aside
) -> tuple[dict[str, Tensor], dict[str, Any]]:
    """Serialize an optimizer into ``<parameter>.<slot>`` tensors and plain values.

    Args:
        named: the models' parameters by name.
        built: the parameter names of each group, as ``build_optimizer`` created them.
        aside: collects the tensors that are nested in values.
    """
    state = optimizer.state_dict()
    if not _is_usual(state):
        return {}, {WHOLE_VALUE: to_plain(state, "optimizer", aside)}
    groups = groups_of(optimizer, named)
    names = [name for group in groups for name in group]
    parameters = [parameter for group in optimizer.param_groups for parameter in group["params"]]
    tensors = {
        f"{name}.{OWN_SLOT}": parameter.detach()
        for name, parameter in zip(names, parameters, strict=True)
        if name.startswith("#")
    }
    plain: dict[str, Any] = {}
    strides: dict[str, list[int]] = {}
    common = []
    for key, slots in state["state"].items():
        if type(key) is not int or key >= len(names) or not isinstance(slots, dict):
            common.append([key, slots])
            continue
        name, parameter = names[key], parameters[key]
        alone = {slot: value for slot, value in slots.items() if _has_own_name(slot, value)}
        for slot, tensor in alone.items():
            tensors[f"{name}.{slot}"] = tensor
            if (kept := kept_strides(tensor)) != _strides_beside(parameter, tensor):
                strides[f"{name}.{slot}"] = list(kept)
        others = [(slot, value) for slot, value in slots.items() if slot not in alone]
        if others:
            others.sort(key=lambda item: str(item[0]))
            plain[name] = to_plain(dict(others), f"optimizer/{name}", aside)
    extra = {key: value for key, value in state.items() if key not in ("state", "param_groups")}
    optional: dict[str, Any] = {
        "common": to_plain(common, "optimizer/state", aside),
        "further": to_plain(extra, "optimizer", aside),
        "built": built if built != groups else None,
        "strides": strides,
    }
    values = {
        "groups": [_plain_group(group, names, aside) for group in state["param_groups"]],
        "plain": plain,
    }
    return tensors, values | {what: value for what, value in optional.items() if value}


def load(
    optimizer: Optimizer,
    named: Mapping[str, nn.Parameter],
    built: Groups,
    tensors: Mapping[str, Tensor],
    values: Mapping[str, Any],
    aside: dict[str, Tensor],
) -> None:
    """Restore the output of ``dump`` into an optimizer that was built the same way.

    Raises:
        DistroMLError: the saved parameter names are not those of this optimizer.
    """
    parameters = [parameter for group in optimizer.param_groups for parameter in group["params"]]
    decode = partial(from_plain, tensors=aside, device=parameters[0].device if parameters else None)
    if any(WHOLE_VALUE in values or f".{FURTHER_STATE}" in key for key in tensors):
        raise DistroMLError(
            f"The checkpoint has the state of the optimizer {type(optimizer).__name__} as a strategy that shards it saved it, "
            "and its load_state_dict expects another format. Resume with such a strategy, or start from the weights alone."
        )
    if WHOLE_VALUE in values:
        optimizer.load_state_dict(decode(values[WHOLE_VALUE]))
        return
    saved_groups: Groups = [group["params"] for group in values["groups"]]
    saved_built: Groups = values.get("built", saved_groups)
    own = {*named, *chain.from_iterable(built)}
    names = own_names(chain(*saved_groups, *saved_built), own)
    groups = [[names[name] for name in group] for group in saved_groups]
    _regroup(
        optimizer, named, built, [[names[name] for name in group] for group in saved_built], groups
    )
    parameters = [parameter for group in optimizer.param_groups for parameter in group["params"]]
    index_of = {name: index for index, name in enumerate(chain.from_iterable(saved_groups))}
    state: dict[Any, Any] = {
        index_of[name]: decode(slots) for name, slots in values["plain"].items()
    }
    # The tensors may have been renamed already: see ``former_names``.
    index_of |= {unwrapped(name): index for name, index in index_of.items()}
    own_strides = {unwrapped(key): value for key, value in values.get("strides", {}).items()}
    for key, tensor in tensors.items():
        name, _, slot = key.rpartition(".")
        parameter = parameters[index_of[name]]
        if slot == OWN_SLOT:
            with torch.no_grad():
                parameter.copy_(tensor)
            continue
        strides = own_strides.get(unwrapped(key)) or _strides_beside(parameter, tensor)
        state.setdefault(index_of[name], {})[slot] = laid_out(tensor, strides)
    state |= dict(decode(values.get("common", [])))
    entries = {
        "state": {key: _portable(slots) for key, slots in state.items()},
        "param_groups": [_group(group, index_of, decode) for group in values["groups"]],
    }
    optimizer.load_state_dict(entries | decode(values.get("further", {})))
    _undo_conversions(optimizer.state_dict()["state"], state)


def _regroup(
    optimizer: Optimizer,
    named: Mapping[str, nn.Parameter],
    built: Groups,
    saved_built: Groups,
    groups: Groups,
) -> None:
    """Recreate the saved optimizer's parameter groups, which may have changed since it was built.

    Raises:
        DistroMLError: they were built with different parameters.
    """
    before, here = (
        [name for group in grouping for name in group] for grouping in (saved_built, built)
    )
    if sorted(before) != sorted(here):
        different = sorted(set(before) ^ set(here))[:5]
        raise DistroMLError(f"The checkpoint's optimizer has other parameters: {different}")
    now = groups_of(optimizer, named)
    if now == groups:
        return
    known = dict(named)
    for names, group in zip(now, optimizer.param_groups, strict=True):
        known |= dict(zip(names, group["params"], strict=True))
    if missing := sorted({name for group in groups for name in group} - known.keys())[:5]:
        raise DistroMLError(
            f"The optimizer of the checkpoint was given parameters during the run that are not the model's: {missing}"
        )
    optimizer.param_groups.clear()
    for names in groups:
        optimizer.add_param_group({"params": [known[name] for name in names]})


def _is_usual(state: dict[str, Any]) -> bool:
    """Return whether a ``state_dict`` has PyTorch's standard ``state`` and ``param_groups`` layout."""
    groups = state.get("param_groups")
    return (
        isinstance(state.get("state"), dict)
        and isinstance(groups, list)
        and all(isinstance(group, dict) and "params" in group for group in groups)
    )


def _has_own_name(slot: Any, value: Any) -> bool:
    """Return whether a state entry is a tensor that can be stored as ``<parameter>.<slot>``."""
    return isinstance(value, Tensor) and type(slot) is str and "." not in slot


def _plain_group(group: dict[str, Any], names: list[str], aside: Aside) -> dict[str, Any]:
    """Serialize a parameter group's options and parameter names.

    Tuples, the common case, become JSON lists. Python lists are tagged.
    """
    entries: dict[str, Any] = {"params": [names[index] for index in group["params"]]}
    for option, value in group.items():
        if option != "params":
            plain = to_plain(value, f"optimizer/{option}", aside)
            if type(value) is tuple:
                plain = plain["$tuple"]
            elif type(value) is list:
                plain = {"$list": plain}
            entries[option] = plain
    return entries


def _group(
    entries: dict[str, Any], index_of: Mapping[str, int], decode: Callable[[Any], Any]
) -> dict[str, Any]:
    """Rebuild a parameter group from the output of ``_plain_group``."""
    group: dict[str, Any] = {
        option: tuple(decode(value)) if isinstance(value, list) else decode(value)
        for option, value in entries.items()
        if option != "params"
    }
    return group | {"params": [index_of[name] for name in entries["params"]]}


def _strides_beside(parameter: Tensor, slot: Tensor) -> tuple[int, ...]:
    """Return a slot's default strides: its parameter's if the shapes match, else contiguous ones."""
    return parameter.stride() if parameter.shape == slot.shape else usual_strides(slot.shape)


def _portable(slots: Any) -> Any:
    """Replace NumPy arrays, which ``load_state_dict`` mangles, with None. ``_undo_conversions`` restores them."""
    if not isinstance(slots, dict):
        return slots
    return {slot: None if isinstance(value, np.ndarray) else value for slot, value in slots.items()}


def _undo_conversions(live: Any, saved: Any) -> Any:
    """Undo the conversions that ``load_state_dict`` applied to a saved state, in place if possible.

    Torch gives all tensors the parameter's type, which rounds float32 moments of bfloat16
    parameters, and treats text as a list. A custom optimizer's own conversions are kept.
    """
    if isinstance(live, Tensor) and isinstance(saved, Tensor):
        alike = (live.dtype, live.stride()) == (saved.dtype, saved.stride())
        return live if alike or live.shape != saved.shape else saved.to(live.device)
    if isinstance(live, dict) and type(saved) is dict:
        for key in live.keys() & saved.keys():
            live[key] = _undo_conversions(live[key], saved[key])
        return live
    if type(live) is type(saved) and isinstance(live, (list, tuple)) and len(live) == len(saved):
        return type(saved)(
            _undo_conversions(item, other) for item, other in zip(live, saved, strict=True)
        )
    return saved if live is None or type(live) in (type(saved), dict) else live

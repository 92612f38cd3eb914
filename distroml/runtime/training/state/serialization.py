"""Converts a training state to and from named tensors and plain values.

Tensors are named ``model.<name>`` and ``optimizer.<parameter>.<slot>``. Everything else is stored as values. Tensors
nested in values are stored with the other tensors, under the prefix ``values/``.
"""

from __future__ import annotations

from collections.abc import Container, Mapping
from typing import Any

import torch
from torch import Tensor

from distroml.errors import DistroMLError
from distroml.runtime.checkpoint.format.manifest import (
    METRICS_VALUE,
    MODEL_PREFIX,
    OPTIMIZER_PREFIX,
    STRATEGY_PREFIX,
    VALUES_PREFIX,
)
from distroml.runtime.training.state import lr_schedule, optimizer_state
from distroml.runtime.training.state.adapter_state import LATE, Carried
from distroml.runtime.training.state.changes import saved as saved_attributes
from distroml.runtime.training.state.changes.contents import OF_ATTRIBUTES
from distroml.runtime.training.state.changes.places import places_of
from distroml.runtime.training.state.modules import model_state
from distroml.runtime.training.state.modules.module_names import parameters_by_name, plain_names
from distroml.runtime.training.state.train_state import (
    Built,
    StateBlob,
    TrainState,
    optimizers_of,
    schedulers_of,
)
from distroml.runtime.training.state.values.plain_values import (
    EXACT,
    Aside,
    from_plain,
    is_plain,
    to_plain,
    untagged,
)
from distroml.runtime.training.state.values.tensor_bytes import (
    all_as_stored,
    all_from_stored,
    as_stored,
)

USER_EXACT = "user_exact"
"""The key of the lossless encoding of ``TrainState.values``.

It is present only if the older encoding under ``user``, which workers of the first release read, loses information.
"""
PLAIN_VALUES = frozenset(
    (
        "user", USER_EXACT, "model", "optimizer", "optimizers", "scheduler", "schedulers", "carried", "dtypes", "problems",
        "attributes", METRICS_VALUE,
    )
)  # fmt: skip
"""Blob values that ``to_store`` leaves unchanged: those encoded by ``dump``, and the manifest's metrics."""
MAX_SHOWN = 5
"""The maximum number of values that an error message lists."""


def dump(state: TrainState, carried: Carried | None = None) -> StateBlob:
    """Serialize ``state`` into a blob that shares memory with the live tensors.

    Values that cannot be saved are listed in the blob, and ``to_store`` raises an error for them.

    Args:
        carried: the state held in the adapter's attributes.

    Raises:
        DistroMLError: a tensor is not a plain dense tensor. The message names it.
    """
    aside = Aside(VALUES_PREFIX)
    built = state.built or Built.of(state)
    model, about = model_state.dump(state.model, built.model, aside)
    tensors = {MODEL_PREFIX + name: tensor for name, tensor in model.items()}
    exact = _plain_user_values(state, aside)
    values: dict[str, Any] = {"user": untagged(exact)}
    if values["user"] != exact:
        values[USER_EXACT] = exact
    if about:
        values["model"] = about
    named, optimizers = parameters_by_name(state.model), {}
    for name, optimizer in optimizers_of(state).items():
        groups = built.groups.get(name, [])
        slots, optimizers[name] = optimizer_state.dump(optimizer, named, groups, aside)
        tensors |= {optimizer_prefix(name) + slot: tensor for slot, tensor in slots.items()}
    values |= _one_or_several("optimizer", optimizers)
    schedulers = {
        name: lr_schedule.dump(scheduler, aside) for name, scheduler in schedulers_of(state).items()
    }
    values |= _one_or_several("scheduler", schedulers)
    if carried is not None and (plain := carried.dump(state, aside)):
        values["carried"] = plain
    if carried and carried.places and (plain := saved_attributes.dump(carried.places, aside)):
        values["attributes"] = plain
    tensors |= aside.tensors
    stored, dtypes = all_as_stored(tensors)
    if dtypes:
        values["dtypes"] = dtypes
    if aside.problems:
        values["problems"] = aside.problems
    return StateBlob(stored, values)


def _plain_user_values(state: TrainState, aside: Aside) -> Any:
    try:
        return to_plain(state.values, "values", aside)
    except RecursionError:
        aside.problems.append("'values' contains a circular reference")
        return {}


def load(state: TrainState, blob: StateBlob, carried: Carried | None = None) -> TrainState:
    """Restore ``state`` from a ``blob`` that ``dump`` made.

    Raises:
        DistroMLError: the blob is of another model or optimizer; names what differs.
    """
    values, built = blob.values, state.built or Built.of(state)
    tensors = all_from_stored(blob.tensors, values.get("dtypes", {}))
    aside = _part(tensors, VALUES_PREFIX, keep=True)
    model_state.load(
        state.model, built.model, _part(tensors, MODEL_PREFIX), values.get("model", {}), aside
    )
    saved = several(values, "optimizer")
    optimizers = optimizers_of(state)
    if saved.keys() != optimizers.keys():
        raise DistroMLError(
            f"The checkpoint has {_listed('optimizer', saved)}, the run has {_listed('optimizer', optimizers)}."
        )
    named = parameters_by_name(state.model)
    for name, optimizer in sorted(optimizers.items(), key=lambda item: -len(item[0])):
        slots = _part(tensors, optimizer_prefix(name))
        for slot in slots:
            del tensors[optimizer_prefix(name) + slot]
        groups = built.groups.get(name, [])
        optimizer_state.load(optimizer, named, groups, slots, saved[name], aside)
    device = next((parameter.device for parameter in state.model.parameters()), None)
    _load_schedulers(state, several(values, "scheduler"), aside, device)
    state.values = from_plain(values.get(USER_EXACT, values.get("user", {})), aside, device)
    if carried is not None:
        carried.load(state, values.get("carried", {}), aside, device)
        if carried.places:
            saved_attributes.load(carried.places, values.get("attributes", {}), aside, device)
    return state


def contents_of(blob: StateBlob) -> set[str]:
    """Return the names of a blob's tensors and adapter attributes, excluding strategy-specific tensors."""
    carried = {f"self.{name}" for name in blob.values.get("carried", ()) if name != LATE}
    return carried | {name for name in blob.tensors if not name.startswith(STRATEGY_PREFIX)}


def cache_names(state: TrainState) -> set[str]:
    """Return the serialized names of the layers' cached tensors, which are valid only with the values of the same blob."""
    places = places_of(state.model)
    if places is None:
        return set()
    names = [model_state.INSIDE + path for path in places.unlisted_caches]
    names += [OF_ATTRIBUTES + part.path for part in places.cache_parts if not part.is_buffer]
    return {VALUES_PREFIX + name for name in names}


def with_model(state: StateBlob, other: StateBlob, caches: Container[str] = ()) -> StateBlob:
    """Return ``state`` with the model tensors and extra state of ``other``, but not its choice of frozen layers.

    Args:
        caches: the paths of the buffers to leave out, since the lengths that describe them are left out too.
    """
    about = model_state.contents(other.values.get("model", {}), caches)
    inside = VALUES_PREFIX + model_state.INSIDE
    tensors = {
        name: tensor
        for name, tensor in other.tensors.items()
        if name.startswith((MODEL_PREFIX, inside))
    }
    kept = {
        name: tensor
        for name, tensor in state.tensors.items()
        if not name.startswith((MODEL_PREFIX, inside))
    }
    dtypes = {**state.values.get("dtypes", {}), **other.values.get("dtypes", {})}
    values = {
        name: value for name, value in state.values.items() if name not in ("model", "dtypes")
    }
    metadata = {"model": about, "dtypes": dtypes}
    return StateBlob(
        kept | tensors, values | {what: value for what, value in metadata.items() if value}
    )


def to_store(blob: StateBlob) -> dict[str, Any]:
    """Encode a blob's values, including any that the adapter added, for lossless JSON or MessagePack storage.

    Raises:
        DistroMLError: there is something that is not a plain value; names it.
    """
    aside, values = Aside(), dict(blob.values)
    for name, value in blob.values.items():
        if name not in PLAIN_VALUES and not is_plain(value):
            values[name] = {EXACT: to_plain(value, name, aside)}
    inside = [f"'{name}' is a tensor in a value" for name in aside.tensors]
    problems = [*blob.values.get("problems", ()), *aside.problems, *inside]
    if problems:
        more = f" (and {len(problems) - MAX_SHOWN} more)" if len(problems) > MAX_SHOWN else ""
        raise DistroMLError(
            f"In the training state {', '.join(problems[:MAX_SHOWN])}{more}, which cannot be saved or sent to another "
            "worker: keep numbers, text, tensors, arrays, and lists, tuples, sets or dicts of them."
        )
    return values


def from_store(values: dict[str, Any]) -> dict[str, Any]:
    """Decode a blob's values from the stored form that ``to_store`` produces."""
    return {
        name: from_plain(value) if isinstance(value, dict) and value.keys() == {EXACT} else value
        for name, value in values.items()
    }


def model_sha256(state: TrainState) -> bytes:
    """Return the SHA-256 of the initial names, shapes and dtypes of the model's tensors, without values.

    Raises:
        DistroMLError: one of them cannot be saved; names it.
    """
    plain = plain_names(state.model)
    for name, tensor in state.model.state_dict().items():
        if isinstance(tensor, Tensor):
            as_stored(MODEL_PREFIX + plain(name), tensor)
    return (state.built or Built.of(state)).model.sha256


def _load_schedulers(
    state: TrainState,
    saved: dict[str, Any],
    aside: dict[str, Tensor],
    device: torch.device | None,
) -> None:
    schedulers = schedulers_of(state)
    if bool(saved) != bool(schedulers):
        has, lacks = ("run", "checkpoint") if schedulers else ("checkpoint", "run")
        raise DistroMLError(f"The {has} has a learning-rate scheduler and the {lacks} has none.")
    if saved.keys() != schedulers.keys():
        raise DistroMLError(
            f"The checkpoint has {_listed('scheduler', saved)}, the run has {_listed('scheduler', schedulers)}."
        )
    for name, scheduler in schedulers.items():
        lr_schedule.load(scheduler, saved[name], aside, device)


def optimizer_prefix(optimizer: str) -> str:
    """Return the checkpoint name prefix of an optimizer's tensors."""
    return f"{OPTIMIZER_PREFIX}{optimizer}/" if optimizer else OPTIMIZER_PREFIX


def _part(tensors: Mapping[str, Tensor], prefix: str, *, keep: bool = False) -> dict[str, Tensor]:
    """Return the tensors whose names start with ``prefix``, stripping it unless ``keep`` is set."""
    return {
        name if keep else name.removeprefix(prefix): tensor
        for name, tensor in tensors.items()
        if name.startswith(prefix)
    }


def _one_or_several(what: str, plain: dict[str, Any]) -> dict[str, Any]:
    """Store a single object as ``what``, several by their names as ``whats``."""
    if not plain:
        return {}
    return {what: plain[""]} if plain.keys() == {""} else {f"{what}s": plain}


def several(values: Mapping[str, Any], what: str) -> dict[str, Any]:
    """Return the saved optimizers or schedulers by name; ``what`` is "optimizer" or "scheduler"."""
    if what in values:
        return {"": values[what]}
    return dict(values.get(f"{what}s", {}))


def _listed(what: str, named: Mapping[str, Any]) -> str:
    names = ", ".join(sorted(named))
    return f"one {what}" if named.keys() == {""} else f"{len(named)} {what}s ({names})"

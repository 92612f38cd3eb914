"""A model's state as named tensors and plain values: all that ``state_dict`` returns, and what it
leaves out."""

from __future__ import annotations

from collections.abc import Container, Mapping
from typing import Any

import torch
from torch import Tensor, nn

from distroml.errors import DistroMLError
from distroml.runtime.training.state.changes.places import places_of
from distroml.runtime.training.state.modules import as_built
from distroml.runtime.training.state.modules.as_built import AsBuilt
from distroml.runtime.training.state.modules.module_names import fitted, plain_names
from distroml.runtime.training.state.modules.rope import separate_frequencies
from distroml.runtime.training.state.values.memory_layout import is_spread, laid_out, once
from distroml.runtime.training.state.values.plain_values import Aside, from_plain, to_plain
from distroml.runtime.training.torch_compat import buffer_table

EXTRA, CHANGED, UNLISTED = "extra", "changed", "unlisted"
INSIDE = "model/"
"""Prefix of the names of tensors that are inside of values."""


def dump(
    model: nn.Module, built: AsBuilt, aside: Aside
) -> tuple[dict[str, Tensor], dict[str, Any]]:
    """Serialize a model into its ``state_dict`` tensors, and values that describe other changes since it was ``built``.

    Args:
        aside: takes the tensors that are inside of values, and those that its ``state_dict`` leaves out.
    """
    plain, listed = plain_names(model), model.state_dict()
    entries = {plain(name): entry for name, entry in listed.items()}
    tensors = {name: entry for name, entry in entries.items() if isinstance(entry, Tensor)}
    extra = {name: entry for name, entry in entries.items() if not isinstance(entry, Tensor)}
    caches = cache_paths(model)  # the rank that loads the state may have rebuilt its own
    left_out = {
        name: tensor.detach()
        for name, tensor in as_built.unlisted(model, listed, plain).items()
        if name in caches or as_built.fingerprint(tensor) != built.unlisted.get(name)
    }
    values = {
        EXTRA: {name: to_plain(entry, INSIDE + name, aside) for name, entry in extra.items()},
        CHANGED: as_built.changes(model, built, plain),
        UNLISTED: {
            name: to_plain(tensor, INSIDE + name, aside) for name, tensor in left_out.items()
        },
    }
    return tensors, {what: value for what, value in values.items() if value}


def cache_paths(model: nn.Module) -> frozenset[str]:
    """Return the paths of the non-persistent buffers that are known to be caches."""
    places = places_of(model)
    return places.unlisted_caches if places else frozenset()


def contents(values: Mapping[str, Any], caches: Container[str] = ()) -> dict[str, Any]:
    """Return the learned part of the values from ``dump``, without the training settings and the ``caches``."""
    learned = {
        name: entry for name, entry in values.get(UNLISTED, {}).items() if name not in caches
    }
    return {
        what: value
        for what, value in {**values, UNLISTED: learned}.items()
        if value and what != CHANGED
    }


def load(
    model: nn.Module,
    built: AsBuilt,
    tensors: Mapping[str, Tensor],
    values: Mapping[str, Any],
    aside: dict[str, Tensor],
) -> None:
    """Restore the output of ``dump``, in place, into a model that was built the same way.

    Raises:
        DistroMLError: it was another model; names what differs.
    """
    separate_frequencies(model.modules())
    changed = values.get(CHANGED, {})
    as_built.apply_forms(model, built, changed.get("forms", {}), values.get(UNLISTED, ()))
    device = next((tensor.device for _, tensor in as_built.tensors_of(model)), None)
    extra = {
        name: from_plain(entry, aside, device) for name, entry in values.get(EXTRA, {}).items()
    }
    plain = plain_names(model)
    own = {plain(name): name for name in model.state_dict()}
    entries = fitted({**tensors, **extra}, own)
    spread = _gather_spread(model)
    try:
        _load_entries(model, {own.get(name, name): entry for name, entry in entries.items()})
    except RuntimeError as error:
        raise DistroMLError(
            f"The checkpoint does not fit the model that build_model made: {error}"
        ) from None
    finally:
        for owner, leaf, strides in spread:
            buffer_table(owner)[leaf] = laid_out(buffer_table(owner)[leaf], strides)
    left_out = {
        name: from_plain(entry, aside, device) for name, entry in values.get(UNLISTED, {}).items()
    }
    with torch.no_grad():
        for name, tensor in as_built.tensors_of(model):
            saved = left_out.get(plain(name))
            # Only with init_from.weights_only can shapes still differ: a table may have grown in the other job.
            if saved is not None and saved.shape == tensor.shape:
                once(tensor).copy_(once(saved, tensor.stride()))
    as_built.apply_flags(model, built, changed)


def _load_entries(model: nn.Module, entries: dict[str, Any]) -> None:
    try:
        model.load_state_dict(entries)
    except RuntimeError:
        if entries.keys() != model.state_dict().keys():
            raise
        model.load_state_dict(entries, strict=False)  # its own state_dict leaves something out


def _gather_spread(model: nn.Module) -> list[tuple[nn.Module, str, tuple[int, ...]]]:
    """Make expanded buffers contiguous so they can be loaded, and return their owners, names and old strides."""
    spread = []
    for owner in model.modules():
        for leaf, buffer in buffer_table(owner).items():
            if buffer is not None and is_spread(buffer):
                spread.append((owner, leaf, buffer.stride()))
                buffer_table(owner)[leaf] = buffer.clone(memory_format=torch.contiguous_format)
    return spread

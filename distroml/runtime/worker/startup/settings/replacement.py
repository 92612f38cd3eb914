"""Replaces the optimizers and schedulers in another job's checkpoint if this job has others, which could not load them."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass
from itertools import chain
from typing import Any, Final

from torch import Tensor
from torch.optim import lr_scheduler

from distroml.runtime.checkpoint.format.manifest import OPTIMIZER_PREFIX, VALUES_PREFIX
from distroml.runtime.training import torch_compat
from distroml.runtime.training.state.modules.module_names import own_names
from distroml.runtime.training.state.optimizer_state import OWN_SLOT
from distroml.runtime.training.state.serialization import several
from distroml.runtime.training.state.train_state import StateBlob
from distroml.runtime.training.state.values.plain_values import untagged
from distroml.runtime.worker.startup.settings.record import ATTRIBUTE, Options

OPTIMIZER: Final = "optimizer"
SCHEDULER: Final = "scheduler"
_ADDING_SLOTS: Final = ("amsgrad", "centered")
"""Options for which torch's optimizers make further state, but only in their first step."""


@dataclass(frozen=True)
class InitialState:
    """A job's optimizers, or its schedulers, in their saved form before the first step."""

    what: str
    """``OPTIMIZER`` or ``SCHEDULER``."""
    attributes: tuple[str, ...]
    """The names of the adapter's attributes that hold such an optimizer or scheduler."""
    blob: StateBlob

    @classmethod
    def of(cls, what: str, names: Iterable[str], fresh: StateBlob) -> InitialState:
        """Extract the optimizers or schedulers from a new state. Constant tensors are stored as one element."""
        attributes = [name.removeprefix(ATTRIBUTE) for name in names if name.startswith(ATTRIBUTE)]
        unused = cls(what, tuple(attributes), StateBlob({}, fresh.values))
        for name, tensor in fresh.tensors.items():
            if unused.has_tensor(name) and what == SCHEDULER:
                unused.blob.tensors[name] = tensor.clone()
            elif unused.has_tensor(name):
                is_weight = name.endswith(OWN_SLOT)
                unused.blob.tensors[name] = tensor.to("meta") if is_weight else _compact(tensor)
        return unused

    @property
    def fresh(self) -> dict[str, Any]:
        """The serialized initial values of each optimizer or scheduler, by name."""
        return self.saved_in(self.blob)

    @property
    def can_replace(self) -> bool:
        """Whether this state can replace a checkpoint's: it has the standard format and does not depend on weights."""
        return bool(self.fresh) and not any(tensor.is_meta for tensor in self.blob.tensors.values())

    def has_tensor(self, name: str) -> bool:
        """Return whether the checkpoint tensor ``name`` belongs to these optimizers or schedulers."""
        places = [self.what, *(f"carried/{attribute}/" for attribute in self.attributes)]
        is_slot = self.what == OPTIMIZER and name.startswith(OPTIMIZER_PREFIX)
        return is_slot or name.startswith(tuple(VALUES_PREFIX + place for place in places))

    def saved_in(self, blob: StateBlob) -> dict[str, Any]:
        """Return the serialized values of the corresponding optimizers or schedulers in ``blob``, by name."""
        by_name, carried = several(blob.values, self.what), blob.values.get("carried", {})
        for name in carried.keys() & self.attributes:
            saved = carried[name]
            by_name[ATTRIBUTE + name] = saved.get("values", {}) if self.what == OPTIMIZER else saved
        return untagged(by_name) if self.what == SCHEDULER else by_name

    def put_into(self, blob: StateBlob) -> StateBlob:
        """Return ``blob`` with its optimizers or schedulers replaced by these initial ones."""
        own, keys = self.blob.values, (self.what, f"{self.what}s")
        values = _swapped(blob.values, own, keys)
        names = set(filter(self.has_tensor, [*blob.tensors, *self.blob.tensors]))
        for table, swapped in (("carried", self.attributes), ("dtypes", names)):
            values[table] = _swapped(values.get(table, {}), own.get(table, {}), swapped)
        copies = {name: tensor.clone() for name, tensor in self.blob.tensors.items()}
        return StateBlob(_swapped(blob.tensors, copies, names), values, blob.regions)


def has_other_groups(saved: Any, own: Any) -> bool:
    """Return whether two saved optimizers were built with different parameters, or grouped them differently."""
    if not _groups(saved) or not _groups(own):
        return False
    before = saved.get("built") or [group["params"] for group in _groups(saved)]
    now = [set(group["params"]) for group in _groups(own)]
    names = own_names(chain(*before), set(chain(*now)))
    return [{names[name] for name in group} for group in before] != now


def lacks_slots(saved: Any, own: Any) -> bool:
    """Return whether an option of ``own`` needs state that the saved optimizer has not kept."""
    for before, now in zip(_groups(saved), _groups(own), strict=False):
        is_rmsprop = "centered" in now
        options = (*_ADDING_SLOTS, "momentum") if is_rmsprop else _ADDING_SLOTS
        if any(now.get(option) and not before.get(option) for option in options):
            return True
    return False


def has_other_options(saved: Any, defaults: Collection[str]) -> bool:
    """Return whether a saved optimizer's options show that it is of another class than one with these ``defaults``."""
    return any(not group.keys() >= set(defaults) for group in _groups(saved)[:1])


def is_other_scheduler(saved: Any, own: Any, kinds: Collection[str]) -> bool:
    """Return whether the attributes of a saved scheduler show that it is not of the ``kinds`` that ``own`` is made of."""
    if not isinstance(saved, dict) or not isinstance(own, dict):
        return False
    # A scheduler of the user's may get further attributes as it is stepped.
    is_torchs = all(hasattr(lr_scheduler, kind) for kind in kinds)
    odd = own.keys() ^ saved.keys() if is_torchs else own.keys() - saved.keys()
    before, now = (state.get(torch_compat.INNER_SCHEDULERS, []) for state in (saved, own))
    if any(not key.startswith("_") for key in odd) or len(before) != len(now):
        return True
    return any(is_other_scheduler(*pair, kinds) for pair in zip(before, now, strict=True))


def _groups(saved: Any) -> list[Options]:
    return saved.get("groups", []) if isinstance(saved, dict) else []


def _swapped(
    table: Mapping[str, Any], other: Mapping[str, Any], keys: Collection[str]
) -> dict[str, Any]:
    kept = {key: value for key, value in table.items() if key not in keys}
    return kept | {key: value for key, value in other.items() if key in keys}


def _compact(tensor: Tensor) -> Tensor:
    """Return a constant tensor as one expanded element, and any other tensor as a meta tensor without values."""
    if tensor.is_meta or not tensor.numel():
        return tensor
    first = tensor.detach()[(0,) * tensor.ndim].clone().expand(tensor.shape)
    return first if first.equal(tensor) else tensor.to("meta")

"""Makes the optimizers of other libraries keep only tensors and plain values between steps.

Checkpoints pickle nothing, and ranks exchange ``optimizer.state`` tensor by tensor. But GaLore and APOLLO keep projector objects
there, torchao keeps subclasses of Tensor, and GrokAdamW keeps its state in the parameter groups. Between steps, an object in
the slot ``projector`` is therefore replaced by the slots ``projector/#class``, ``projector/rank`` and so on.
"""

from __future__ import annotations

import sys
from typing import Any, Final

from torch import Tensor
from torch.optim import Optimizer

from distroml.errors import DistroMLError

Slots = dict[str, Any]

_BY_PARAMETER: Final = ("bitsandbytes", "galore_torch", "apollo_torch", "torchao", "optimi")
"""The libraries whose update of a parameter depends on no other parameter."""
_STATE_IN_GROUPS: Final = "grokadamw"
_CLASS, _CONTEXT = "#class", "#context"


def library_of(kind: type) -> str:
    """Return the top-level package that defines a class."""
    return kind.__module__.partition(".")[0]


def with_flat_state(kind: type[Optimizer]) -> type[Optimizer]:
    """Return an optimizer subclass whose state is flattened between steps, or ``kind`` itself if none is needed."""
    library = library_of(kind)
    if library not in (*_BY_PARAMETER, _STATE_IN_GROUPS):
        return kind

    def step(self: Optimizer, closure: Any = None) -> Any:
        groups = self.param_groups if library == _STATE_IN_GROUPS else []
        for group in groups:
            group["state"] = self.state
        for slots in self.state.values():
            unflatten(slots, library)
        try:
            return kind.step(self, closure)
        finally:
            for slots in self.state.values():
                flatten(slots, library)
            for group in groups:
                del group["state"]

    # The state_dict of bitsandbytes nests its tensors, where a sharded strategy would not find them.
    members: dict[str, Any] = {"step": step, "state_dict": Optimizer.state_dict}
    if library in _BY_PARAMETER:
        members["distroml_updates_by"] = "parameter"
    return type(kind.__name__, (kind,), members)


def flatten(slots: Slots, library: str) -> None:
    """Replace each object from ``library`` in a parameter's optimizer state with one entry per attribute."""
    for slot in [slot for slot, value in slots.items() if library_of(type(value)) == library]:
        value = slots.pop(slot)
        if hasattr(value, "__tensor_flatten__"):
            names, context = value.__tensor_flatten__()
            parts = {name: getattr(value, name) for name in names} | {_CONTEXT: context}
        else:
            parts = dict(vars(value))
        slots[f"{slot}/{_CLASS}"] = f"{type(value).__module__}:{type(value).__name__}"
        slots.update({f"{slot}/{name}": _contiguous(part) for name, part in parts.items()})


def unflatten(slots: Slots, library: str) -> None:
    """Rebuild the objects that ``flatten`` took apart."""
    for prefix in [slot.removesuffix(_CLASS) for slot in slots if slot.endswith(_CLASS)]:
        own = [slot for slot in slots if slot.startswith(prefix)]
        parts = {slot.removeprefix(prefix): slots.pop(slot) for slot in own}
        kind = _class_named(parts.pop(_CLASS), library)
        if _CONTEXT in parts:
            context = parts.pop(_CONTEXT)
            value = kind.__tensor_unflatten__(parts, context, None, None)
        else:
            value = object.__new__(kind)
            vars(value).update(parts)
        slots[prefix.removesuffix("/")] = value


def _contiguous(value: Any) -> Any:
    """Make tensors contiguous, as they are after a restore, since layout affects rounding."""
    if type(value) is list:
        return [_contiguous(item) for item in value]
    return value.contiguous() if isinstance(value, Tensor) else value


def _class_named(name: str, library: str) -> Any:
    """Look up one of the library's classes. Nothing is imported, since a checkpoint may be somebody else's."""
    module, _, attribute = name.partition(":")
    kind = getattr(sys.modules.get(module), attribute, None)
    if not isinstance(kind, type) or library_of(kind) != library:
        raise DistroMLError(
            f"The optimizer's state has a {name}, which the installed {library} lacks. Install the version that the job began with."
        )
    return kind

"""Lets the user's own optimizer update the parts of parameters that this rank holds.

Its groups keep the model's parameters, so schedulers, ``zero_grad`` and ``add_param_group`` work as ever. For the duration of
``step`` the parts take their place, and so the optimizer makes state for those only.
"""

from __future__ import annotations

import copy
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor
from torch.optim import Optimizer

from distroml.runtime.training import torch_compat
from distroml.runtime.training.optimizer_watch import parameters_of
from distroml.runtime.training.sharded.cutting import Part
from distroml.runtime.training.sharded.guards import ShardedGradient, ShardedSlots, state_is_sharded
from distroml.runtime.training.sharded.optimizers import is_known, refusal
from distroml.runtime.training.state.memory_layout import laid_out
from distroml.runtime.training.state.plain_values import Aside, to_plain

Slots = dict[str, Any]
"""What an optimizer keeps for one parameter."""


class ShardedOptimizer:
    """The hooks on one optimizer, and the way to its state.

    Args:
        names: of the parameters that are sharded; any others are updated whole.
        parts: this rank's parts of each. The caller keeps both up to date.
        before: called when a step begins.
        after: called when it has ended, with the names of the parameters that it has changed on any rank.
    """

    def __init__(
        self,
        optimizer: Optimizer,
        names: Mapping[Tensor, str],
        parts: Mapping[str, Sequence[Part]],
        before: Callable[[], None],
        after: Callable[[set[str]], None],
    ) -> None:
        self.optimizer, self._names, self._parts = optimizer, names, parts
        self._before, self._after = before, after
        self.plain: dict[str, Slots] = {}
        """The slots that are no tensors, of all parameters: a checkpoint has them in its common part."""
        self._groups: list[dict[str, Any]] = []
        """What the parts have displaced in each group."""
        self._depth = 0
        """Hooks run again if ``step`` calls that of its base class."""
        self._hooks = [
            optimizer.register_step_pre_hook(self._begin_step),
            optimizer.register_step_post_hook(self._end_step),
            optimizer.register_state_dict_pre_hook(self._refuse_state_dict),
        ]
        # Hooks of the user's expect the model's parameters.
        torch_compat.step_post_hooks(optimizer).move_to_end(self._hooks[1].id, last=False)

    def close(self) -> None:
        """Let go of the optimizer."""
        for hook in self._hooks:
            hook.remove()

    # --- its state ---------------------------------------------------------------------------------------------

    @property
    def is_cut(self) -> bool:
        """False while its state is by whole parameters: at first, and after the user's code has replaced it."""
        return isinstance(self.optimizer.state, ShardedSlots)

    def hold(self, given: Mapping[Part, Slots]) -> None:
        """Keep state for the present parts only: what is ``given``, else their share of what it has for whole parameters."""
        state, entries = dict(self.optimizer.state), self._unsharded()
        for parameter in parameters_of(self.optimizer):
            name = self._names.get(parameter, "")
            for part in self._parts.get(name, ()):
                slots = dict(given.get(part, {}))
                for slot, one in state.get(parameter, {}).items():
                    if slot not in slots:
                        is_tensor = isinstance(one, Tensor)
                        slots[slot] = part.slot_of(one).clone() if is_tensor else copy.copy(one)
                if slots:
                    entries[part.values] = self._placed(slots, part)
        self.optimizer.state = ShardedSlots(self._names, entries.items())

    def tensors_of(self, name: str, part: Part) -> dict[str, Tensor]:
        """A part's slots that are tensors.

        Raises:
            DistroMLError: one of them is no region of a slot of the whole parameter.
        """
        slots = self.optimizer.state.get(part.values, {})
        tensors = {slot: one for slot, one in slots.items() if isinstance(one, Tensor)}
        is_whole = part.region.sizes == part.region.shape
        for slot, one in tensors.items():
            fits = is_whole or one.shape == part.region.sizes or one.numel() == 1
            if not fits or not isinstance(slot, str) or "." in slot:
                raise refusal(self.optimizer, f"its {slot!r} of '{name}' cannot be cut")
        return tensors

    def values_of(self, name: str, part: Part) -> Any:
        """Its other slots, as plain values.

        Raises:
            DistroMLError: they have no plain form.
        """
        aside = Aside()
        values = to_plain(_no_tensors(self.optimizer.state.get(part.values, {})), name, aside)
        if aside.tensors or aside.problems:
            raise refusal(self.optimizer, f"it keeps objects or lists of tensors for '{name}'")
        return values

    @contextmanager
    def set_aside(self) -> Iterator[None]:
        """Meanwhile ``state_dict`` and ``load_state_dict`` deal with the common part of its state."""
        optimizer, state = self.optimizer, self.optimizer.state
        common = self._unsharded()
        for key in common:
            del state[key]
        for parameter in parameters_of(optimizer):
            if plain := self.plain.get(self._names.get(parameter, "")):
                common[parameter] = plain
        optimizer.state = defaultdict(dict, common)
        try:
            yield
        finally:
            found = optimizer.state.items()
            self.plain = {
                self._names[key]: _no_tensors(one) for key, one in found if key in self._names
            }
            state.update(self._unsharded())
            optimizer.state = state

    def _unsharded(self) -> dict[Any, Any]:
        """Its state for parameters that are not sharded, and for none in particular."""
        others = {one for one in parameters_of(self.optimizer) if one not in self._names}
        found = self.optimizer.state.items()
        return {key: one for key, one in found if key in others or not isinstance(key, Tensor)}

    def _placed(self, slots: Slots, part: Part) -> Slots:
        """Tensors on the device, and in the memory format, that the optimizer would have given them."""
        options = self.optimizer.defaults
        counts_on_host = not (options.get("fused") or options.get("capturable"))
        placed = dict(slots)
        for slot, one in slots.items():
            if isinstance(one, Tensor):
                device = "cpu" if slot == "step" and counts_on_host else part.values.device
                if one.shape == part.values.shape:
                    placed[slot] = laid_out(one.to(device), part.values.stride())
                else:  # several parts may have been given the same one
                    placed[slot] = one.to(device, copy=True)
        return placed

    def _refuse_state_dict(self, optimizer: Optimizer) -> None:
        if self.is_cut:
            raise state_is_sharded("optimizer.state_dict()")

    # --- its step ----------------------------------------------------------------------------------------------

    def _begin_step(self, optimizer: Optimizer, args: Any, kwargs: dict[str, Any]) -> Any:
        """Torch's hook; what it returns takes the place of the arguments."""
        if self._depth:
            self._depth += 1
            return None
        closure = kwargs.get("closure", args[1] if len(args) > 1 else None)
        with torch.enable_grad():  # now, while the groups have the model's parameters
            loss = closure() if closure else None
        self._before()
        if not self.is_cut:
            self.hold({})
        self._groups = [self._put_parts_into(group) for group in optimizer.param_groups]
        self._depth = 1
        return (args[:1], {"closure": lambda: loss}) if closure else None

    def _put_parts_into(self, group: dict[str, Any]) -> dict[str, Any]:
        displaced: dict[str, Any] = {
            key: group[key] for key in ("params", "param_names") if key in group
        }
        parts = [self._with_gradients(parameter) for parameter in group["params"]]
        group["params"] = [one for some in parts for one in some]
        if "param_names" in group:
            named = zip(group["param_names"], parts, strict=True)
            group["param_names"] = [name for name, some in named for _ in some]
        return displaced

    def _with_gradients(self, parameter: Tensor) -> list[Tensor]:
        """What is updated in the place of a parameter."""
        name, whole = self._names.get(parameter), parameter.grad
        if name is None:
            return [parameter]
        for part in self._parts[name]:
            part.values.requires_grad_(parameter.requires_grad)
            if isinstance(whole, ShardedGradient):
                if whole.is_zeroed or part.values.grad is None:
                    part.values.grad = torch.zeros_like(part.values)
            elif whole is None or part.values.shape == whole.shape:
                part.values.grad = whole
            else:
                part.values.grad = whole.to_dense()[part.region.index]
        return [part.values for part in self._parts[name]]

    def _end_step(self, optimizer: Optimizer, args: Any, kwargs: dict[str, Any]) -> None:
        self._depth -= 1
        if self._depth:
            return
        for group, displaced in zip(optimizer.param_groups, self._groups, strict=True):
            group.update(displaced)
        changed = set()
        for parameter in parameters_of(optimizer):
            if (name := self._names.get(parameter)) is None:
                continue
            if parameter.grad is not None or (parameter.requires_grad and not is_known(optimizer)):
                changed.add(name)
            for part in self._parts[name]:
                part.values.requires_grad_(False)
                if not isinstance(parameter.grad, ShardedGradient):
                    part.values.grad = None  # it would keep the whole gradient alive
        self._after(changed)


def _no_tensors(slots: Slots) -> Slots:
    return {slot: one for slot, one in slots.items() if not isinstance(one, Tensor)}

"""Lets the user's own optimizer update only the shards ("parts") of parameters that this rank holds.

The optimizer's groups keep the model's parameters, so schedulers, ``zero_grad`` and ``add_param_group`` work as usual.
During ``step``, torch's own optimizers get the parts in place of the parameters. For any other optimizer, the
parameters point at the parts' memory. Either way, the optimizer stores state only for the parts.
"""

from __future__ import annotations

import copy
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from functools import wraps
from types import MethodType
from typing import Any

import torch
from torch import Tensor
from torch.optim import Optimizer

from distroml.runtime.training import torch_compat
from distroml.runtime.training.state import arithmetic_flags
from distroml.runtime.training.state.guards import ShardedGradient, ShardedSlots, state_is_sharded
from distroml.runtime.training.state.optimizer_state import FURTHER_STATE
from distroml.runtime.training.state.values.memory_layout import laid_out
from distroml.runtime.training.state.values.plain_values import Aside, to_plain
from distroml.runtime.training.state.values.stateful import parameters_of
from distroml.runtime.training.step.optimizer_watch import add_late_momenta, as_one_step
from distroml.runtime.training.strategies.sharding.cutting import Part
from distroml.runtime.training.strategies.sharding.optimizers.kinds import (
    is_known,
    refusal,
    takes_stand_ins,
)
from distroml.runtime.training.strategies.sharding.optimizers.lending import Lending
from distroml.runtime.training.strategies.sharding.optimizers.lent_memory import Slots as Slots
from distroml.runtime.training.strategies.sharding.optimizers.nested import (
    layers_of,
    owners_of_states,
)

_USUAL_KEYS = frozenset(("state", "param_groups"))
"""The keys of a standard optimizer ``state_dict``."""


class ShardedOptimizer:
    """Hooks an optimizer so that it updates only this rank's parts, and gives access to their state.

    Args:
        names: the names of the sharded parameters. Any others are updated whole.
        parts: this rank's parts of each parameter. The caller keeps ``names`` and ``parts`` up to date.
        before: called when a step starts.
        after: called when a step has finished, with the names of the parameters that it changed on any rank.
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
        """The non-tensor state of all parameters, which a checkpoint stores in its common part."""
        layers = layers_of(optimizer)
        self._owners = {
            prefix: [layers[place] for place in places]
            for prefix, places in owners_of_states(layers).items()
        }
        """The optimizers that share each ``state``, by slot prefix. A wrapper's state may differ from the inner one's.
        """
        if not self._owners:
            raise refusal(
                optimizer, "it is not a torch.optim.Optimizer, and has none in an attribute"
            )
        self._lending = None if takes_stand_ins(optimizer) else Lending(layers, names, parts)
        self._has_stepped = False
        self._step = ExitStack()
        """The cleanup callbacks of the step in progress."""
        self._depth = 0
        """The nesting depth of ``step``, since hooks run again if it calls its base class's ``step``."""
        self._attached, self._is_closed = ExitStack(), False
        self._has_hooks = torch_compat.runs_hooks(optimizer)
        """Whether the optimizer runs hooks, which a wrapper that skips ``Optimizer.__init__`` does not."""
        self._attach()

    def close(self) -> None:
        """Remove the hooks from the optimizer."""
        self._is_closed = True  # our ``step`` wrapper stays, since a scheduler may have wrapped it
        self._attached.close()

    def _attach(self) -> None:
        """Install the step hooks as the innermost ones, since the user's hooks expect the model's parameters."""
        optimizer, attached = self.optimizer, self._attached.enter_context
        has_hooks = self._has_hooks
        if has_hooks:
            first = attached(optimizer.register_step_pre_hook(self._begin_step))
            last = attached(optimizer.register_step_post_hook(self._end_step))
            torch_compat.step_post_hooks(optimizer).move_to_end(last.id, last=False)
        for owners in self._owners.values():
            if torch_compat.is_constructed(owners[-1]):
                attached(owners[-1].register_state_dict_pre_hook(self._refuse_state_dict))
        inner = optimizer.step

        @wraps(getattr(inner, "__func__", inner))
        def step(_: Optimizer, /, *args: Any, **kwargs: Any) -> Any:
            if self._is_closed:
                return inner(*args, **kwargs)
            if has_hooks and arithmetic_flags.supports_optimizer_hooks():
                torch_compat.step_pre_hooks(optimizer).move_to_end(first.id)
            with ExitStack() as stack:
                stack.push(self._end_failed_step)
                if has_hooks:
                    return inner(*args, **kwargs)
                replaced = self._begin_step(optimizer, (optimizer, *args), kwargs)
                loss = inner(**replaced[1]) if replaced else inner(*args, **kwargs)
                self._end_step()
                return loss

        vars(optimizer)["step"] = MethodType(step, optimizer)

    # --- the optimizer's state ---------------------------------------------------------------------------------

    @property
    def is_cut(self) -> bool:
        """Whether the optimizer's state is sharded. It is not initially, or after the user's code has replaced it."""
        return all(isinstance(self._state(prefix), ShardedSlots) for prefix in self._owners)

    def hold(self, given: Mapping[Part, Slots]) -> None:
        """Keep state only for the current parts, taken from ``given`` or else sliced from the whole parameters' state.

        Raises:
            DistroMLError: the optimizer has state that the parts do not include.
        """
        if self._lending and given:
            self._lending.reset()
        for prefix, owners in self._owners.items():
            state, entries = dict(self._state(prefix)), self._unsharded(prefix)
            for parameter in parameters_of(self.optimizer):
                name = self._names.get(parameter, "")
                if self._lending and name and parameter in state:
                    self._lending.note_outline(prefix, parameter, state[parameter])
                for part in self._parts.get(name, ()):
                    slots = _with_prefix(given.get(part, {}), prefix)
                    for slot, value in state.get(parameter, {}).items():
                        if slot not in slots:
                            is_tensor = isinstance(value, Tensor)
                            slots[slot] = (
                                part.slot_of(value).clone() if is_tensor else copy.copy(value)
                            )
                    if slots:
                        entries[part.values] = _placed(slots, part, owners[-1])
            self._set_state(prefix, ShardedSlots(self._names, entries.items()))

    def tensors_of(self, name: str, part: Part) -> dict[str, Tensor]:
        """Return the tensors in a part's optimizer state.

        Raises:
            DistroMLError: a tensor cannot be stored as a region of the whole parameter's state.
        """
        tensors = {
            slot: value for slot, value in self._slots(part).items() if isinstance(value, Tensor)
        }
        is_whole = part.region.sizes == part.region.shape
        for slot, tensor in tensors.items():
            fits = is_whole or tensor.shape == part.region.sizes or tensor.numel() == 1
            if not fits or not isinstance(slot, str) or "." in slot:
                raise refusal(self.optimizer, f"its {slot!r} of '{name}' cannot be sharded")
        return tensors

    def values_of(self, name: str, part: Part) -> Any:
        """Return a part's non-tensor optimizer state as plain values; raise ``DistroMLError`` if that is impossible."""
        aside = Aside()
        values = to_plain(_no_tensors(self._slots(part)), name, aside)
        if aside.tensors or aside.problems:
            raise refusal(self.optimizer, f"it keeps objects or lists of tensors for '{name}'")
        return values

    @contextmanager
    def set_aside(self) -> Iterator[None]:
        """Hide the sharded state for the block, so that ``state_dict`` and ``load_state_dict`` see only the common
        part.
        """
        states = {prefix: self._state(prefix) for prefix in self._owners}
        for prefix, state in states.items():
            common = self._unsharded(prefix)
            for key in common:
                del state[key]
            for parameter in filter(self._names.__contains__, parameters_of(self.optimizer)):
                plain = _with_prefix(self.plain.get(self._names[parameter], {}), prefix)
                if plain or prefix:  # a wrapper may insist on an entry for each parameter
                    common[parameter] = plain
            self._set_state(prefix, defaultdict(dict, common))
        try:
            if self._lending and self._lending.is_checked:
                self._lending.flow.check_common(self.optimizer.state_dict())
            yield
            self._check_nothing_is_lost()
        finally:
            self.plain = {}
            for prefix, state in states.items():
                for key, slots in self._state(prefix).items():
                    if key in self._names:
                        plain = self.plain.setdefault(self._names[key], {})
                        plain |= _prefixed(_no_tensors(slots), prefix)
                state.update(self._unsharded(prefix))
                self._set_state(prefix, state)

    def _check_nothing_is_lost(self) -> None:
        """Raise an error if per-parameter tensors were loaded from a custom ``state_dict``, since they would be lost.

        An unsharded job saves such a ``state_dict`` as a single value, which cannot be split into pieces.
        """
        states = [self._state(prefix) for prefix in self._owners] if self._lending else []
        loaded = [slots for state in states for key, slots in state.items() if key in self._names]
        tensors = (
            value for slots in loaded for value in slots.values() if isinstance(value, Tensor)
        )
        # With the standard keys, such tensors are only defaults that ``load_state_dict`` created for missing state.
        if any(map(Tensor.dim, tensors)) and self.optimizer.state_dict().keys() != _USUAL_KEYS:
            reason = (
                "the checkpoint has it in the form of its own state_dict, which cannot be sharded"
            )
            raise refusal(self.optimizer, reason)

    def _state(self, prefix: str) -> dict[Any, Any]:
        return self._owners[prefix][-1].state

    def _set_state(self, prefix: str, state: Any) -> None:
        for owner in self._owners[prefix]:
            owner.state = state

    def _slots(self, part: Part) -> Slots:
        by_state = (
            _prefixed(self._state(prefix).get(part.values, {}), prefix) for prefix in self._owners
        )
        return {slot: value for slots in by_state for slot, value in slots.items()}

    def _unsharded(self, prefix: str) -> dict[Any, Any]:
        """Return the state entries of unsharded parameters, and those that belong to no parameter."""
        owner = self._owners[prefix][-1]
        others = {parameter for parameter in parameters_of(owner) if parameter not in self._names}
        entries = owner.state.items()
        return {
            key: value for key, value in entries if key in others or not isinstance(key, Tensor)
        }

    def _refuse_state_dict(self, optimizer: Optimizer) -> None:
        if self.is_cut:
            raise state_is_sharded("optimizer.state_dict()")

    # --- the optimizer's step ----------------------------------------------------------------------------------

    def _begin_step(self, optimizer: Optimizer, args: Any, kwargs: dict[str, Any]) -> Any:
        """Swap this rank's parts into the optimizer. As a step pre-hook, it may return replacement arguments."""
        if self._depth:
            self._depth += 1
            return None
        closure = kwargs.get("closure", args[1] if len(args) > 1 else None)
        with torch.enable_grad():  # now, while the groups have the model's parameters
            loss = closure() if closure else None
        if closure:
            args, kwargs = args[:1], {"closure": lambda: loss}
        if self._lending:
            self._step.enter_context(as_one_step(optimizer, is_seen=self._has_hooks))
        self._before()
        if not self.is_cut:
            self.hold({})
        if self._lending:
            sharded = [weight for weight in parameters_of(optimizer) if weight in self._names]
            for parameter in sharded:
                self._with_gradients(parameter)
            step = self._lending.step(sharded, lambda other: other.step(*args[1:], **kwargs))
            self._step.enter_context(step)
        else:
            for group in optimizer.param_groups:
                self._step.callback(group.update, self._put_parts_into(group))
            add_late_momenta(optimizer)
        self._depth = 1
        return (args, kwargs) if closure else None

    def _put_parts_into(self, group: dict[str, Any]) -> dict[str, Any]:
        displaced: dict[str, Any] = {
            key: group[key] for key in ("params", "param_names") if key in group
        }
        parts = [self._with_gradients(parameter) for parameter in group["params"]]
        group["params"] = [tensor for tensors in parts for tensor in tensors]
        if "param_names" in group:
            named = zip(group["param_names"], parts, strict=True)
            group["param_names"] = [name for name, tensors in named for _ in tensors]
        return displaced

    def _with_gradients(self, parameter: Tensor) -> list[Tensor]:
        """Return the tensors to update in place of ``parameter``, with their gradients set."""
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

    def _end_failed_step(self, *error: Any) -> None:
        if error[0] is not None:
            self._depth = 0
            self._step.__exit__(*error)

    def _end_step(self, *_: object) -> None:
        self._depth -= 1
        if self._depth:
            return
        self._step.close()
        optimizer = self.optimizer
        if self._lending and not self._has_stepped:
            self._has_stepped = True
            with self.set_aside():
                pass  # what cannot be saved is refused now, not at the first checkpoint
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


def _placed(slots: Slots, part: Part, optimizer: Optimizer) -> Slots:
    """Return ``slots`` with their tensors on the device, and in the layout, that the optimizer would have used."""
    options = getattr(optimizer, "defaults", {})
    counts_on_host = not (options.get("fused") or options.get("capturable"))
    placed = dict(slots)
    for slot, value in slots.items():
        if isinstance(value, Tensor):
            device = "cpu" if slot == "step" and counts_on_host else part.values.device
            if value.shape == part.values.shape:
                placed[slot] = laid_out(value.to(device), part.values.stride())
            else:  # several parts may have been given the same one
                placed[slot] = value.to(device, copy=True)
    return placed


def _prefixed(slots: Slots, prefix: str) -> Slots:
    return {f"{prefix}{slot}": value for slot, value in slots.items()} if prefix else slots


def _with_prefix(slots: Slots, prefix: str) -> Slots:
    """Return the slots that belong to the state with ``prefix``, with the prefix removed."""
    if prefix:
        own = (slot for slot in slots if str(slot).startswith(prefix))
        return {slot.removeprefix(prefix): slots[slot] for slot in own}
    return {slot: value for slot, value in slots.items() if not str(slot).startswith(FURTHER_STATE)}


def _no_tensors(slots: Slots) -> Slots:
    return {slot: value for slot, value in slots.items() if not isinstance(value, Tensor)}

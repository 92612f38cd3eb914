"""Lets the user's own optimizer update the parts of parameters that this rank holds.

Its groups keep the model's parameters, so schedulers, ``zero_grad`` and ``add_param_group`` work as ever. For the duration of
``step`` the parts take their place in torch's own optimizers; for any other the parameters are lent the parts' memory. Either way
the optimizer makes state for the parts only.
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
from distroml.runtime.training.state.guards import (
    ShardedGradient,
    ShardedSlots,
    state_is_sharded,
)
from distroml.runtime.training.state.optimizer_state import FURTHER_STATE
from distroml.runtime.training.state.values.memory_layout import laid_out
from distroml.runtime.training.state.values.plain_values import Aside, to_plain
from distroml.runtime.training.step.optimizer_watch import (
    add_late_momenta,
    as_one_step,
    parameters_of,
)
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
"""Of a ``state_dict``."""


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
        layers = layers_of(optimizer)
        self._owners = {
            prefix: [layers[place] for place in places]
            for prefix, places in owners_of_states(layers).items()
        }
        """Those that have each state, by the prefix of its slots; a wrapper may have another one than what it wraps."""
        if not self._owners:
            raise refusal(
                optimizer, "it is not a torch.optim.Optimizer, and has none in an attribute"
            )
        self._lending = None if takes_stand_ins(optimizer) else Lending(layers, names, parts)
        self._has_stepped = False
        self._step = ExitStack()
        """Ends the step in progress."""
        self._depth = 0
        """Hooks run again if ``step`` calls that of its base class."""
        self._attached, self._is_closed = ExitStack(), False
        self._has_hooks = torch_compat.runs_hooks(optimizer)
        """False for a wrapper that does not call the constructor of ``Optimizer``."""
        self._attach()

    def close(self) -> None:
        """Let go of the optimizer."""
        self._is_closed = True  # a scheduler may have wrapped ``step`` in turn, so that stays
        self._attached.close()

    def _attach(self) -> None:
        """Hooks of the user's expect the model's parameters, so these are the innermost ones."""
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
                given = self._begin_step(optimizer, (optimizer, *args), kwargs)
                loss = inner(**given[1]) if given else inner(*args, **kwargs)
                self._end_step()
                return loss

        vars(optimizer)["step"] = MethodType(step, optimizer)

    # --- its state ---------------------------------------------------------------------------------------------

    @property
    def is_cut(self) -> bool:
        """False while its state is by whole parameters: at first, and after the user's code has replaced it."""
        return all(isinstance(self._state(prefix), ShardedSlots) for prefix in self._owners)

    def hold(self, given: Mapping[Part, Slots]) -> None:
        """Keep state for the present parts only: what is ``given``, else their share of what it has for whole parameters.

        Raises:
            DistroMLError: the optimizer has state that the parts do not include.
        """
        if self._lending and given:
            self._lending.start_anew()
        for prefix, owners in self._owners.items():
            state, entries = dict(self._state(prefix)), self._unsharded(prefix)
            for parameter in parameters_of(self.optimizer):
                name = self._names.get(parameter, "")
                if self._lending and name and parameter in state:
                    self._lending.note_outline(prefix, parameter, state[parameter])
                for part in self._parts.get(name, ()):
                    slots = _with_prefix(given.get(part, {}), prefix)
                    for slot, one in state.get(parameter, {}).items():
                        if slot not in slots:
                            is_tensor = isinstance(one, Tensor)
                            slots[slot] = part.slot_of(one).clone() if is_tensor else copy.copy(one)
                    if slots:
                        entries[part.values] = _placed(slots, part, owners[-1])
            self._set_state(prefix, ShardedSlots(self._names, entries.items()))

    def tensors_of(self, name: str, part: Part) -> dict[str, Tensor]:
        """A part's slots that are tensors.

        Raises:
            DistroMLError: one of them is no region of a slot of the whole parameter.
        """
        tensors = {slot: one for slot, one in self._slots(part).items() if isinstance(one, Tensor)}
        is_whole = part.region.sizes == part.region.shape
        for slot, one in tensors.items():
            fits = is_whole or one.shape == part.region.sizes or one.numel() == 1
            if not fits or not isinstance(slot, str) or "." in slot:
                raise refusal(self.optimizer, f"its {slot!r} of '{name}' cannot be sharded")
        return tensors

    def values_of(self, name: str, part: Part) -> Any:
        """Its other slots, as plain values.

        Raises:
            DistroMLError: they have no plain form.
        """
        aside = Aside()
        values = to_plain(_no_tensors(self._slots(part)), name, aside)
        if aside.tensors or aside.problems:
            raise refusal(self.optimizer, f"it keeps objects or lists of tensors for '{name}'")
        return values

    @contextmanager
    def set_aside(self) -> Iterator[None]:
        """Meanwhile ``state_dict`` and ``load_state_dict`` deal with the common part of its state."""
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
        """A ``state_dict`` of another form than torch's is saved as one value, unless the state was sharded then."""
        states = [self._state(prefix) for prefix in self._owners] if self._lending else []
        loaded = [slots for one in states for key, slots in one.items() if key in self._names]
        tensors = (one for slots in loaded for one in slots.values() if isinstance(one, Tensor))
        # Else ``load_state_dict`` has made up for what it missed.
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
        found = (_prefixed(self._state(one).get(part.values, {}), one) for one in self._owners)
        return {slot: value for slots in found for slot, value in slots.items()}

    def _unsharded(self, prefix: str) -> dict[Any, Any]:
        """Its state for parameters that are not sharded, and for none in particular."""
        owner = self._owners[prefix][-1]
        others = {one for one in parameters_of(owner) if one not in self._names}
        found = owner.state.items()
        return {key: one for key, one in found if key in others or not isinstance(key, Tensor)}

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
        if closure:
            args, kwargs = args[:1], {"closure": lambda: loss}
        if self._lending:
            self._step.enter_context(as_one_step(optimizer, is_seen=self._has_hooks))
        self._before()
        if not self.is_cut:
            self.hold({})
        if self._lending:
            sharded = [one for one in parameters_of(optimizer) if one in self._names]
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
    """Tensors on the device, and in the memory format, that the optimizer would have given them."""
    options = getattr(optimizer, "defaults", {})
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


def _prefixed(slots: Slots, prefix: str) -> Slots:
    return {f"{prefix}{slot}": one for slot, one in slots.items()} if prefix else slots


def _with_prefix(slots: Slots, prefix: str) -> Slots:
    """Undo ``_prefixed`` for one of several states."""
    if prefix:
        own = (slot for slot in slots if str(slot).startswith(prefix))
        return {slot.removeprefix(prefix): slots[slot] for slot in own}
    return {slot: one for slot, one in slots.items() if not str(slot).startswith(FURTHER_STATE)}


def _no_tensors(slots: Slots) -> Slots:
    return {slot: one for slot, one in slots.items() if not isinstance(one, Tensor)}

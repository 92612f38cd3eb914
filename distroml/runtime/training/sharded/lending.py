"""Lets an optimizer update what a rank holds through the model's own parameter objects.

It may know them by identity, ``id``, attribute or place in a group, so all of them stay in their groups. For the duration of a step,
those that the rank holds get that memory and gradient. The others have their shape, scratch memory and no gradient.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.optim import Optimizer

from distroml.runtime.training.sharded.cutting import Part
from distroml.runtime.training.sharded.data_flow import DataFlow, Share
from distroml.runtime.training.sharded.nested import Copy, owners_of_states
from distroml.runtime.training.sharded.optimizers import (
    UpdatesBy,
    check_region,
    refusal,
    updates_by,
)
from distroml.runtime.training.torch_compat import HOOKS_SUFFIX, tree_map_only

Slots = dict[str, Any]
"""What an optimizer keeps for one parameter."""
ORIGINAL = "distroml_original"
"""The attribute of a parameter server's twin that holds the model's parameter."""


class Lending:
    """The steps of one optimizer.

    Args:
        layers: the optimizer and those inside of it. Between steps their states are by the values of parts.
        names, parts: as for ``ShardedOptimizer``.
    """

    def __init__(
        self,
        layers: Sequence[Optimizer],
        names: Mapping[Tensor, str],
        parts: Mapping[str, Sequence[Part]],
    ) -> None:
        self._layers, self._names, self._parts = layers, names, parts
        self._by, self._owners = updates_by(layers[0]), owners_of_states(layers)
        self.flow = DataFlow(layers)
        self._copies: list[Copy] = []
        """A parameter object holds one part at a time. These update the further ones, as other ranks would."""
        self._outlines: dict[str, dict[Tensor, Slots]] = {prefix: {} for prefix in self._owners}
        """The state of parameters that are elsewhere, without memory. An optimizer may expect what its constructor made."""
        self._skips: bool | None = None
        self.is_checked = False
        """Whether ``flow`` has seen a step."""

    def note_outline(self, prefix: str, parameter: Tensor, slots: Slots) -> None:
        """The optimizer has this state for a whole parameter."""
        self._outlines[prefix][_lent(parameter)] = _outline(slots)

    def start_anew(self) -> None:
        """The rank has been given its pieces.

        Raises:
            DistroMLError: some of the optimizer's state is in none of them.
        """
        if self.flow.kept_outside is not None:
            raise self.flow.keeps_outside(self.flow.kept_outside)
        self.flow, self._copies = DataFlow(self._layers), []

    @contextmanager
    def step(
        self, parameters: Sequence[Tensor], call: Callable[[Optimizer], object]
    ) -> Iterator[None]:
        """Wraps the optimizer's step. The values of the parts have their gradients.

        Args:
            parameters: those of its parameters that are sharded.
            call: makes the same step with a copy of it.
        """
        parts = {one: self._parts[self._names[one]] for one in parameters}
        for parameter, some in parts.items():
            for part in some:
                check_region(self._layers[0], self._by, self._names[parameter], part.region)
        turns = max(map(len, parts.values()), default=0)
        for turn in range(1, turns):
            if len(self._copies) < turn:
                self._copies.append(self._copy())
            other = self._copies[turn - 1]
            other.follow()
            with self._turn(other.layers, parts, turn):
                call(other.layers[0])
        with self._turn(self._layers, parts, 0):
            yield

    def _copy(self) -> Copy:
        return Copy(self._layers, [*self._names, *map(_lent, self._names)])

    @contextmanager
    def _turn(
        self, layers: Sequence[Optimizer], parts: Mapping[Tensor, Sequence[Part]], turn: int
    ) -> Iterator[None]:
        held = {one: some[turn] for one, some in parts.items() if turn < len(some)}
        absent = [one for one in parts if one not in held]
        sliced = [one for one, part in held.items() if part.region.sizes != part.region.shape]
        # What has all that it would have in one process may do anything, unless it is a server: workers do not follow it.
        is_on_server = any(_lent(one) is not one for one in parts)
        is_checked = self._by is None and bool(absent or sliced or is_on_server)
        self.is_checked |= is_checked
        memory = _scratch(absent, self._with_dummy_gradients(held, absent))
        memory |= {one: (part.values.data, part.values.grad) for one, part in held.items()}
        with ExitStack() as stack:
            stack.enter_context(_pointing(layers, memory))
            states = stack.enter_context(self._states(layers, held, absent))
            for parameter in parts if is_checked else ():
                part, lent = held.get(parameter), _lent(parameter)
                whole = (
                    torch.Size(part.region.shape)
                    if part and part.values.shape != part.region.shape
                    else None
                )
                share = Share(self._names[parameter], None if part is None else part.piece, whole)
                self.flow.add(share, lent, [one.get(lent) for one in states])
            try:
                with self.flow.step() if is_checked else ExitStack():
                    yield
            except (RuntimeError, LookupError, ValueError) as error:
                if not sliced or isinstance(error, torch.OutOfMemoryError):
                    raise
                reason = (
                    f"its step fails on slices such as that of '{self._names[sliced[0]]}' ({error})"
                )
                raise refusal(layers[0], reason, UpdatesBy.ELEMENT) from error
            for parameter, part in held.items():
                if (now := _lent(parameter).data).data_ptr() != part.values.data_ptr():
                    part.values.data.copy_(now)  # it wrote ``parameter.data = ...``

    @contextmanager
    def _states(
        self, layers: Sequence[Optimizer], held: Mapping[Tensor, Part], absent: Sequence[Tensor]
    ) -> Iterator[list[_State]]:
        """Meanwhile the states are by parameter."""
        elsewhere, swapped = set(map(_lent, absent)), []
        of_parts = {part.values for some in self._parts.values() for part in some}
        for prefix, places in self._owners.items():
            own, state = layers[places[0]].state, _State(elsewhere, self._outlines[prefix])
            by_part = self._layers[places[0]].state
            for key in [key for key in own if key not in of_parts]:
                state[key] = own.pop(key)
            for parameter, part in held.items():
                if part.values in by_part:
                    state[_lent(parameter)] = by_part.pop(part.values)
            for place in places:
                layers[place].state = state
            swapped.append((places, own, by_part, state))
        try:
            yield [state for *_, state in swapped]
        finally:
            for places, own, by_part, state in swapped:
                state.drop_absent()
                for parameter, part in held.items():
                    if _lent(parameter) in state:
                        by_part[part.values] = state.pop(_lent(parameter))
                own.update(state)
                for place in places:
                    layers[place].state = own

    def _with_dummy_gradients(
        self, held: Mapping[Tensor, Part], absent: Sequence[Tensor]
    ) -> set[Tensor]:
        """Those of the absent parameters that the optimizer gets to update in vain."""
        trained = sorted((one for one in absent if one.grad is not None), key=Tensor.numel)
        if trained and not self._skips_without_gradient([*held, *absent]):
            return set(trained)
        # It takes two to show that one depends on another, and some optimizers do not count a step without gradients.
        missing = 2 - sum(part.values.grad is not None for part in held.values())
        return set(trained[: max(0, missing)] if self._by is None else ())

    def _skips_without_gradient(self, parameters: Sequence[Tensor]) -> bool:
        """Whether its step passes over a parameter whose ``grad`` is None, as is usual. That only saves time."""
        if self._skips is None:
            try:
                layers = self._copy().layers
                for layer in layers:
                    vars(layer).update({k: {} for k in vars(layer) if k.endswith(HOOKS_SUFFIX)})
                with (
                    _pointing(layers, _scratch(parameters, ())),
                    self._states(layers, {}, parameters),
                ):
                    layers[0].step()
            except Exception:  # the user's code may fail in any way
                self._skips = False
            else:
                self._skips = True
        return self._skips


class _State(defaultdict[Any, Any]):
    """An optimizer's ``state`` during a step. Of the ``absent`` parameters it keeps only that of the last one."""

    def __init__(self, absent: Collection[Tensor], outlines: dict[Tensor, Slots]) -> None:
        super().__init__(dict)
        self._absent, self._outlines = absent, outlines
        self._last: Tensor | None = None

    def __missing__(self, key: Any) -> Any:
        outline = self._outlines.get(key, {}) if key in self._absent else {}
        self[key] = slots = tree_map_only(Tensor, lambda one: _filled(one, key), outline)
        return slots

    def __setitem__(self, key: Any, slots: Any) -> None:
        if key in self._absent:
            self.drop_absent()
            self._last = key
        super().__setitem__(key, slots)

    def drop_absent(self) -> None:
        if self._last is not None:
            self._outlines[self._last], self._last = _outline(self.pop(self._last, {})), None


def _outline(slots: Slots) -> Slots:
    def outlined(tensor: Tensor) -> Tensor:
        return torch.empty_like(tensor, device="meta") if tensor.dim() else tensor

    made: Slots = tree_map_only(Tensor, outlined, slots)
    return made


def _filled(outline: Tensor, parameter: Tensor) -> Tensor:
    return torch.zeros_like(outline, device=parameter.device) if outline.is_meta else outline


def _lent(parameter: Tensor) -> Tensor:
    """The object that the user's code knows."""
    original: Tensor = vars(parameter).get(ORIGINAL, parameter)
    return original


_Memory = dict[Tensor, tuple[Tensor, Tensor | None]]
"""Values and gradient for each parameter."""


@contextmanager
def _pointing(layers: Sequence[Optimizer], memory: _Memory) -> Iterator[None]:
    """Meanwhile the parameters have this memory, and the groups have the originals of twins."""
    before: _Memory = {one: (_lent(one).data, _lent(one).grad) for one in memory}
    lists = {id(group["params"]): group["params"] for one in layers for group in one.param_groups}
    listed = [(some, list(some)) for some in lists.values()]
    try:
        _point(memory)
        for some, parameters in listed:
            some[:] = map(_lent, parameters)
        yield
    finally:
        _point(before)
        for some, parameters in listed:
            some[: len(parameters)] = parameters


def _point(memory: _Memory) -> None:
    for parameter, (values, gradient) in memory.items():
        lent = _lent(parameter)
        lent.grad = None
        lent.data = values
        lent.grad = gradient


def _scratch(parameters: Sequence[Tensor], with_gradients: Collection[Tensor]) -> _Memory:
    """Memory that all of them share. Those with gradients get random numbers, on which any decomposition works."""
    blocks: dict[tuple[torch.dtype, bool], Tensor] = {}
    memory: _Memory = {}
    for one in sorted(parameters, key=Tensor.numel, reverse=True):
        is_used, size = one in with_gradients, one.numel()
        if (one.dtype, is_used) not in blocks:
            blocks[one.dtype, is_used] = (_random if is_used else _zeros)(one)
        values, *gradient = (row[:size].view(one.shape) for row in blocks[one.dtype, is_used])
        memory[one] = values, next(iter(gradient), None)
    return memory


def _random(like: Tensor) -> Tensor:
    drawn = torch.rand((2, like.numel()), generator=torch.Generator().manual_seed(0), device="cpu")
    return drawn.to(like.device, like.dtype)


def _zeros(like: Tensor) -> Tensor:
    """Numpy's take no memory until they are written to."""
    if like.device.type != "cpu" or not like.numel():
        return torch.zeros((1, like.numel()), dtype=like.dtype, device=like.device)
    return torch.from_numpy(np.zeros((1, like.nbytes), np.uint8)).view(like.dtype)

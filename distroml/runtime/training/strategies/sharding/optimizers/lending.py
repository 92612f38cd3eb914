"""Lets a custom optimizer update this rank's shards through the model's own parameter objects.

An optimizer may identify parameters by identity, ``id``, attribute or position in a group, so all of them stay in their
groups. During a step, those that the rank holds point at their shard's memory and gradient. The others keep their
shape, but get scratch memory and normally no gradient.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager

import torch
from torch import Tensor
from torch.optim import Optimizer

from distroml.runtime.training.strategies.sharding.cutting import Part
from distroml.runtime.training.strategies.sharding.optimizers.data_flow import DataFlow, Share
from distroml.runtime.training.strategies.sharding.optimizers.kinds import (
    UpdatesBy,
    check_region,
    refusal,
    updates_by,
)
from distroml.runtime.training.strategies.sharding.optimizers.lent_memory import (
    Slots,
    StepState,
    original_of,
    outline_of,
    pointing,
    scratch,
)
from distroml.runtime.training.strategies.sharding.optimizers.nested import Copy, owners_of_states
from distroml.runtime.training.strategies.sharding.optimizers.rehearsal import Rehearsal


class Lending:
    """Runs a custom optimizer's steps by pointing the model's parameters at this rank's shards of them.

    Args:
        layers: the optimizer and those nested in it. Between steps their states are keyed by the shards' tensors.
        names, parts: see ``ShardedOptimizer``.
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
        """Optimizer copies that update any additional parts, since a parameter object holds one part at a time."""
        self._outlines: dict[str, dict[Tensor, Slots]] = {prefix: {} for prefix in self._owners}
        """Meta-tensor states of parameters held elsewhere, since an optimizer may expect what its constructor created.
        """
        self._needs_all: bool | None = None
        self.is_checked = False
        """Whether any optimizer step has been traced by ``flow``."""

    def note_outline(self, prefix: str, parameter: Tensor, slots: Slots) -> None:
        """Record the structure of the optimizer's state for a whole parameter."""
        self._outlines[prefix][original_of(parameter)] = outline_of(slots)

    def reset(self) -> None:
        """Reset the data flow trace and the optimizer copies after the rank has received new pieces.

        Raises:
            DistroMLError: some of the optimizer's state is not in any piece.
        """
        if self.flow.kept_outside is not None:
            raise self.flow.keeps_outside(self.flow.kept_outside)
        self.flow, self._copies = DataFlow(self._layers), []

    @contextmanager
    def step(
        self, parameters: Sequence[Tensor], call: Callable[[Optimizer], object]
    ) -> Iterator[None]:
        """Point the parameters at this rank's shards, which must have their gradients, for the enclosed optimizer step.

        Args:
            parameters: the optimizer's sharded parameters.
            call: runs the same step on a copy of the optimizer.
        """
        parts = {weight: self._parts[self._names[weight]] for weight in parameters}
        for parameter, own_parts in parts.items():
            for part in own_parts:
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
        return Copy(self._layers, [*self._names, *map(original_of, self._names)])

    @contextmanager
    def _turn(
        self, layers: Sequence[Optimizer], parts: Mapping[Tensor, Sequence[Part]], turn: int
    ) -> Iterator[None]:
        held = {
            weight: own_parts[turn] for weight, own_parts in parts.items() if turn < len(own_parts)
        }
        absent = [weight for weight in parts if weight not in held]
        sliced = {
            weight: part for weight, part in held.items() if part.region.sizes != part.region.shape
        }
        # An optimizer that has all its parameters needs no check, except on a parameter server, whose updates the
        # workers do not repeat.
        is_on_server = any(original_of(weight) is not weight for weight in parts)
        is_checked = self._by is None and bool(absent or sliced or is_on_server)
        self.is_checked |= is_checked
        memory = scratch(absent, self._with_dummy_gradients(list(parts), held))
        memory |= {weight: (part.values.data, part.values.grad) for weight, part in held.items()}
        with ExitStack() as stack:
            stack.enter_context(pointing(layers, memory))
            states = stack.enter_context(self._states(layers, held, absent))
            for parameter in parts if is_checked else ():
                part, lent = held.get(parameter), original_of(parameter)
                whole = torch.Size(part.region.shape) if part and parameter in sliced else None
                share = Share(self._names[parameter], None if part is None else part.piece, whole)
                self.flow.add(share, lent, [state.get(lent) for state in states])
            try:
                with self.flow.step() if is_checked else ExitStack():
                    yield
            except (RuntimeError, LookupError, ValueError) as error:
                if not sliced or isinstance(error, torch.OutOfMemoryError):
                    raise
                name = self._names[next(iter(sliced))]
                reason = f"its step fails on slices such as that of '{name}' ({error})"
                raise refusal(layers[0], reason, UpdatesBy.ELEMENT) from error
            for parameter, part in held.items():
                if (now := original_of(parameter).data).data_ptr() != part.values.data_ptr():
                    part.values.data.copy_(now)  # it wrote ``parameter.data = ...``

    @contextmanager
    def _states(
        self, layers: Sequence[Optimizer], held: Mapping[Tensor, Part], absent: Sequence[Tensor]
    ) -> Iterator[list[StepState]]:
        """Key the optimizer's states by parameter instead of by part for the block, and yield them."""
        elsewhere, swapped = set(map(original_of, absent)), []
        of_parts = {part.values for own_parts in self._parts.values() for part in own_parts}
        for prefix, places in self._owners.items():
            own, state = layers[places[0]].state, StepState(elsewhere, self._outlines[prefix])
            by_part = self._layers[places[0]].state
            for key in [key for key in own if key not in of_parts]:
                state[key] = own.pop(key)
            for parameter, part in held.items():
                if part.values in by_part:
                    state[original_of(parameter)] = by_part.pop(part.values)
            for place in places:
                layers[place].state = state
            swapped.append((places, own, by_part, state))
        try:
            yield [state for *_, state in swapped]
        finally:
            for places, own, by_part, state in swapped:
                state.drop_absent()
                for parameter, part in held.items():
                    if original_of(parameter) in state:
                        by_part[part.values] = state.pop(original_of(parameter))
                own.update(state)
                for place in places:
                    layers[place].state = own

    def _with_dummy_gradients(
        self, parameters: Sequence[Tensor], held: Mapping[Tensor, Part]
    ) -> set[Tensor]:
        """Return the parameters held elsewhere that get dummy gradients, and whose updates are discarded."""
        absent = (weight for weight in parameters if weight not in held)
        trained = sorted((weight for weight in absent if weight.grad is not None), key=Tensor.numel)
        if trained and self._needs_all is None:
            rehearsal = Rehearsal(self._copy, parameters, self._owners, self._outlines)
            self._needs_all = rehearsal.needs_all_gradients(checks=self._by is None)
        if self._needs_all:
            return set(trained)
        # Detecting a dependency takes two parameters, and some optimizers do not count a step without gradients.
        missing = 2 - sum(part.values.grad is not None for part in held.values())
        return set(trained[: max(0, missing)] if self._by is None else ())

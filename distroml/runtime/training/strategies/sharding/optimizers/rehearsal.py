"""Probes how an optimizer's Python code depends on parameters held elsewhere, which ``data_flow`` cannot see.

Copies of the optimizer take a few steps in which two small parameters stay the same while others vary. This never
proves an optimizer safe. It can only reject one, or show that it needs dummy gradients for absent parameters.
"""

from __future__ import annotations

import copy
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import ExitStack

import torch
from torch import Tensor

from distroml.runtime.training.strategies.sharding.optimizers.kinds import UpdatesBy, refusal
from distroml.runtime.training.strategies.sharding.optimizers.lent_memory import (
    Slots,
    StepState,
    filled,
    original_of,
    pointing,
    scratch,
)
from distroml.runtime.training.strategies.sharding.optimizers.nested import Copy
from distroml.runtime.training.torch_compat import HOOKS_SUFFIX

STEPS = 3
MIN_LR = 0.01
"""The minimum learning rate of the test steps, since a warm-up starts at 0."""
LARGE = 1e3
"""The factor by which test gradients are enlarged, to reveal an optimizer that clips them."""
TOLERANCE = 1e-4
"""The relative tolerance for comparing updates, since some kernels are not deterministic."""


class Rehearsal:
    """Test steps on copies of an optimizer, which leave the optimizer and the parameters unchanged.

    Args:
        parameters: the parameters in group order. Those being trained have a ``grad``.
        owners: see ``owners_of_states``.
        outlines: the outlines of the parameters' states, under the same prefixes.
    """

    def __init__(
        self,
        make_copy: Callable[[], Copy],
        parameters: Sequence[Tensor],
        owners: Mapping[str, list[int]],
        outlines: Mapping[str, dict[Tensor, Slots]],
    ) -> None:
        self._make_copy, self._parameters = make_copy, parameters
        self._owners, self._outlines = owners, outlines
        self._trained = [weight for weight in parameters if weight.grad is not None]
        kinds = [_smallest(self._trained, matrices=matrices) for matrices in (False, True)]
        self._few = [weight for kind in kinds for weight in kind]
        self._subjects = [kind[len(kind) // 2] for kind in kinds if kind][: len(self._few) - 1]

    def needs_all_gradients(self, *, checks: bool) -> bool:
        """Return whether the optimizer fails, or updates differently, when other parameters have no gradients.

        Raises:
            DistroMLError: ``checks`` is set, and an update depends on the values of other gradients.
        """
        alone = self._updates((), 1)
        others = self._trained if alone is None else self._few
        among = self._updates(others, 1)
        if (
            checks
            and among is not None
            and _differ(among, self._updates(others, 2, LARGE) or among)
        ):
            reason = "its update of one parameter depends on the others, or on random numbers"
            raise refusal(self._make_copy().layers[0], reason, UpdatesBy.PARAMETER)
        return alone is None or _differ(alone, among)

    def _updates(
        self, others: Collection[Tensor], seed: int, scale: float = 1.0
    ) -> list[Tensor] | None:
        """Return the updates of the test parameters when ``others`` have random gradients, or None if a step fails."""
        subjects = set(self._subjects)
        memory = scratch(
            [weight for weight in self._parameters if weight not in subjects], set(others), seed
        )
        for parameter in memory.keys() & self._few:
            values, gradient = memory[parameter]
            memory[parameter] = values, None if gradient is None else gradient * scale
        absent = set(map(original_of, memory))
        for parameter in self._subjects:
            memory |= scratch([parameter], {parameter})
        before = [memory[weight][0].clone() for weight in self._subjects]
        try:
            with ExitStack() as stack:
                layers = self._prepared(absent, stack).layers
                stack.enter_context(pointing(layers, memory))
                for _ in range(STEPS):
                    layers[0].step()
                moved = [original_of(weight).data for weight in self._subjects]
        except Exception:  # the user's code may fail in any way
            return None
        return [(now - start).nan_to_num() for now, start in zip(moved, before, strict=True)]

    def _prepared(self, absent: set[Tensor], stack: ExitStack) -> Copy:
        duplicate = self._make_copy()
        for layer in duplicate.layers:
            vars(layer).update({name: {} for name in vars(layer) if name.endswith(HOOKS_SUFFIX)})
            for group in layer.param_groups:
                if isinstance(group.get("lr"), float):
                    group["lr"] = max(group["lr"], MIN_LR)
        for prefix, places in self._owners.items():
            state = StepState(absent, dict(self._outlines[prefix]))
            state.update(duplicate.layers[places[0]].state)
            for parameter in map(original_of, self._subjects):
                if parameter in self._outlines[prefix]:
                    state[parameter] = filled(self._outlines[prefix][parameter], parameter)
            for place in places:
                duplicate.layers[place].state = state
        # The optimizer may keep its state in the parameters' attributes.
        for parameter in map(original_of, self._parameters):
            own = parameter.__dict__
            parameter.__dict__ = {
                k: v.clone() if isinstance(v, Tensor) else copy.copy(v) for k, v in own.items()
            }
            stack.callback(setattr, parameter, "__dict__", own)
        return duplicate


def _smallest(parameters: Sequence[Tensor], *, matrices: bool) -> list[Tensor]:
    """Return the three smallest matrices, or non-matrices, among ``parameters``, in their original order."""
    chosen = set(
        sorted(
            (parameter for parameter in parameters if (parameter.dim() > 1) == matrices),
            key=Tensor.numel,
        )[:3]
    )
    return [parameter for parameter in parameters if parameter in chosen]


def _differ(updates: list[Tensor], others: list[Tensor] | None) -> bool:
    if others is None:
        return True
    pairs = zip(updates, others, strict=True)
    return any(torch.dist(update, other) > TOLERANCE * update.norm() for update, other in pairs)

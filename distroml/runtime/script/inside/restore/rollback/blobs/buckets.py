"""Restoring DDP's bucket layout, which determines the order of summation on three or more ranks.

DDP rebuilds its buckets after the first backward pass, in the order in which the gradients arrived. That order is
recorded, and replayed to a new wrapper in a backward pass of zeros.

It also matters where a gradient lies. DDP divides one that is a view of its bucket by the number of ranks, and multiplies any
other by the reciprocal, which rounds differently.
"""

from __future__ import annotations

from functools import partial
from typing import Any
from weakref import WeakSet

import torch
from torch import Tensor
from torch.nn.parallel import DistributedDataParallel

from distroml.runtime.script.inside.injected.hooks.features import STEERS
from distroml.runtime.script.inside.injected.hooks.table import MEMORY
from distroml.runtime.script.inside.state.capture.bucket_views import views_of
from distroml.runtime.training import torch_compat

fixed: WeakSet[DistributedDataParallel] = WeakSet()
"""The wrappers to which recovery in place has given a layout that never changes."""


class Buckets:
    """The gradient order of one DDP wrapper, as a stateful object. Create it before the first step."""

    def __init__(self, wrapper: DistributedDataParallel) -> None:
        self._wrapper = wrapper
        self._parameters = [
            parameter for parameter in wrapper.module.parameters() if parameter.requires_grad
        ]
        self._order: dict[int, None] = {}
        self._is_settled = self._has_regrouped = False
        self._outside: set[int] = set()
        """The parameters whose saved gradient is no view of a bucket, although the wrapper makes such views."""
        regroups = not (wrapper.find_unused_parameters or wrapper.static_graph or wrapper in fixed)
        if regroups:
            MEMORY.note("gradient-hooks", STEERS)
        self._hooks = [
            parameter.register_post_accumulate_grad_hook(partial(self._note, index))
            for index, parameter in enumerate(self._parameters if regroups else ())
        ]

    def state_dict(self) -> tuple[Any, ...]:
        """Return the order, whether buffers are due to be broadcast, and each parameter whose gradient is no view."""
        if self._order:
            self.stop_watching()
        return list(self._order), self._wrapper.require_forward_param_sync, *self._find_outside()

    def load_state_dict(self, state: tuple[Any, ...]) -> None:
        """Replay the saved gradient order, and clear the gradients. All ranks must call this together."""
        order, self._wrapper.require_forward_param_sync, *outside = state
        self._outside = {*outside}
        if not self._is_settled:
            self._replay(order)
            if order and views_of(self._wrapper):  # ``views`` must be the final ones
                self._regroup()

    def views(self) -> dict[Tensor, Tensor]:
        """Return the views in which the gradients of the loaded state belong, by parameter."""
        outside = {self._parameters[index] for index in self._outside}
        return {
            parameter: view
            for parameter, view in views_of(self._wrapper).items()
            if parameter not in outside
        }

    def place_gradients(self) -> None:
        """Move each restored gradient into its bucket or out of it, to where it was when it was saved."""
        inside = self.views()
        for parameter, view in views_of(self._wrapper).items():
            gradient = parameter.grad
            if gradient is not None and _lies_in(gradient, view) != (parameter in inside):
                parameter.grad = view.copy_(gradient) if parameter in inside else gradient.clone()

    def settle(self, order: list[int]) -> None:
        """Give the wrapper its final buckets while its group is detached. ``order`` serves if it has made no step."""
        self._replay([] if self._order else order)
        self.stop_watching()
        if self._order or self._wrapper.static_graph:  # that regroups before its third step
            self._regroup()
        self._is_settled = True

    def _regroup(self) -> None:
        torch_compat.rebuild_buckets(self._wrapper.reducer)
        self._has_regrouped = True

    def _find_outside(self) -> list[int]:
        has_regrouped = self._has_regrouped or getattr(
            self._wrapper, torch_compat.HAS_REBUILT_BUCKETS
        )
        if self._order and not has_regrouped:
            return []  # the next forward pass moves all gradients into the new buckets
        kept = {
            parameter: index
            for index, parameter in enumerate(self._parameters)
            if parameter.grad is not None
        }
        views = views_of(self._wrapper) if kept else {}
        return [
            kept[parameter]
            for parameter, view in views.items()
            if parameter in kept and not _lies_in(parameter.grad, view)
        ]

    def _replay(self, order: list[int]) -> None:
        if order:
            reducer = self._wrapper.reducer
            # The script may have made a backward pass on its way, whose order DDP would add to the replayed one.
            torch_compat.rebuild_buckets(reducer)
            self.stop_watching()
            self._order = dict.fromkeys(order)
            with torch.enable_grad():
                # Autograd begins with what was computed last.
                terms = [self._parameters[index].sum() * 0 for index in reversed(order)]
                reducer.prepare_for_forward()
                reducer.prepare_for_backward([])
                torch.autograd.backward(terms)
            self._wrapper.zero_grad()

    def _note(self, index: int, parameter: Tensor) -> None:
        self._order[index] = None

    def stop_watching(self) -> None:
        while self._hooks:
            self._hooks.pop().remove()


def _lies_in(gradient: Any, view: Tensor) -> bool:
    return not gradient.is_sparse and gradient.untyped_storage() is view.untyped_storage()

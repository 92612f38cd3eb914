"""Restoring DDP's bucket layout, which determines the order of summation on three or more ranks.

DDP rebuilds its buckets after the first backward pass, in the order in which the gradients arrived. That order is
recorded, and replayed to a new wrapper in a backward pass of zeros.
"""

from __future__ import annotations

from functools import partial
from weakref import WeakSet

import torch
from torch.nn.parallel import DistributedDataParallel

from distroml.runtime.script.inside.injected.hooks.features import STEERS
from distroml.runtime.script.inside.injected.hooks.table import MEMORY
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
        self._is_settled = False
        regroups = not (wrapper.find_unused_parameters or wrapper.static_graph or wrapper in fixed)
        if regroups:
            MEMORY.note("gradient-hooks", STEERS)
        self._hooks = [
            parameter.register_post_accumulate_grad_hook(partial(self._note, index))
            for index, parameter in enumerate(self._parameters if regroups else ())
        ]

    def state_dict(self) -> tuple[list[int], bool]:
        if self._order:
            self.stop_watching()
        return list(self._order), self._wrapper.require_forward_param_sync

    def load_state_dict(self, state: tuple[list[int], bool]) -> None:
        """Replay the saved gradient order, and clear the gradients. All ranks must call this together."""
        order, self._wrapper.require_forward_param_sync = state
        if not self._is_settled:
            self._replay(order)

    def settle(self, order: list[int]) -> None:
        """Give the wrapper its final buckets while its group is detached. ``order`` serves if it has made no step."""
        self._replay([] if self._order else order)
        self.stop_watching()
        if self._order or self._wrapper.static_graph:  # that regroups before its third step
            torch_compat.rebuild_buckets(self._wrapper.reducer)
        self._is_settled = True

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

    def _note(self, index: int, parameter: torch.Tensor) -> None:
        self._order[index] = None

    def stop_watching(self) -> None:
        while self._hooks:
            self._hooks.pop().remove()

"""FSDP units: groups of parameters that are gathered and freed together.

The parameters remain the objects that ``build_model`` created, with their hooks and flags. Only their storage is freed
and reallocated.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from dataclasses import fields, is_dataclass
from typing import Any, ClassVar, NoReturn

import torch
from torch import Tensor, nn

from distroml.errors import DistroMLError
from distroml.runtime.control.worker_side.console import say
from distroml.runtime.training.state.guards import uses_values
from distroml.runtime.training.state.modules.meta_parameters import hollow
from distroml.runtime.training.state.modules.replaced_forward import forwarding
from distroml.runtime.training.strategies.fsdp.casts import Casts
from distroml.runtime.training.strategies.fsdp.changes import ChangeCheck
from distroml.runtime.training.strategies.fsdp.flat_memory import FlatMemory, Pool
from distroml.runtime.training.strategies.fsdp.prefetch import Prefetcher
from distroml.runtime.training.strategies.sharding.calls import (
    Call,
    in_backward,
)
from distroml.runtime.training.strategies.sharding.pieces import Pieces
from distroml.runtime.training.torch_compat import (
    DisableTorchDispatch,
    DisableTorchFunctionSubclass,
    after_backward,
    next_node_number,
    tree_leaves,
    tree_map_only,
)

Targets = Callable[[], Mapping[str, Tensor]]
"""A function that returns the tensors that a gather fills. It is called late, since it may allocate them."""
Fetch = Callable[[Targets], Callable[[], None]]
"""A function that starts gathering a unit, and returns a callback to call before the unit is used or freed."""


class Unit:
    """A group of parameters that stay gathered for a whole step or evaluation. Creating it frees their memory.

    Args:
        forms: the parameters on the meta device, in the types that they have while the model computes.
    """

    def __init__(
        self, forms: Mapping[str, Tensor], pieces: Pieces, fetch: Fetch, changes: ChangeCheck
    ) -> None:
        self._pieces, self._fetch, self._changes = pieces, fetch, changes
        self._forms = forms
        self.parameters = {name: pieces.parameters[name] for name in forms}
        self._classes = {name: type(weight) for name, weight in self.parameters.items()}
        for parameter in self.parameters.values():
            hollow(parameter, pieces.device)
        self._hollow = {name: weight.data for name, weight in self.parameters.items()}
        self._is_pinned = False
        self.calls: list[Call] = []
        """The unit's forward calls that a backward pass may follow."""

    @contextmanager
    def computing(self) -> Iterator[None]:
        """Make the parameters available to the model within the block, and check that it does not modify them."""
        try:
            self._begin()
            yield
            if self._is_pinned:
                self._check_unchanged()
        finally:
            self._end()

    def _begin(self) -> None:
        self._pin()

    def _end(self) -> None:
        self._is_pinned = False
        self._point_at(self._hollow)

    def _pin(self) -> None:
        """Gather the parameters, and keep them until the end of ``computing``."""
        forms, device = self._forms, self._pieces.device
        with torch.inference_mode(False):
            whole = {name: torch.empty_like(forms[name], device=device) for name in self.parameters}
        if whole:
            join = self._fetch(lambda: whole)
            join()
        self._point_at(whole)
        self._is_pinned = True

    def _point_at(self, memory: Mapping[str, Tensor]) -> None:
        for name, parameter in self.parameters.items():
            parameter.__class__ = self._classes[name]
            parameter.data = memory[name]

    def _check_unchanged(self) -> None:
        for name, parameter in self.parameters.items():
            for part in self._pieces.parts[name]:
                held = part.values.detach().to(parameter.dtype)
                self._changes.compare(name, parameter.data[part.region.index], held)


class ModuleUnit(Unit):
    """An FSDP unit for one module, whose parameters are normally gathered only for its forward and backward passes."""

    def __init__(
        self,
        forms: Mapping[str, Tensor],
        pieces: Pieces,
        fetch: Fetch,
        changes: ChangeCheck,
        module: nn.Module,
        pool: Pool,
        prefetcher: Prefetcher,
    ) -> None:
        super().__init__(forms, pieces, fetch, changes)
        self._prefetcher = prefetcher
        self._module, self._inner = module, module.forward
        self._replaced = ExitStack()
        self._absent = {
            kind: type(kind.__name__, (_Absent, kind), {"unit": self})
            for kind in set(self._classes.values())
        }
        self._has_warned = False
        self._placeholders = {
            name: _hollow_as(values, forms[name].dtype) for name, values in self._hollow.items()
        }
        """The parameters' data while freed, in the gathered dtypes: autograd loses a parameter whose dtype changes."""
        self._casts = Casts(self.parameters)
        self._memory = FlatMemory(forms, pool)
        self._join: Callable[[], None] | None = None
        """The function that waits for the pending gather into ``_memory``, if there is one."""
        self._is_in_use = False

    def __deepcopy__(self, memo: object) -> NoReturn:
        raise DistroMLError("Under fsdp the model cannot be copied. Use its state_dict().")

    def used_outside(self) -> None:
        """Gather the unit for the rest of the step, because a parameter is used outside the module's forward pass."""
        if not self._has_warned:
            self._has_warned = True
            say(
                f"The fsdp unit of '{next(iter(self.parameters))}' is used outside of its forward pass, so it stays gathered for "
                "the rest of that step or evaluation."
            )
        with DisableTorchDispatch():
            self._pin()
            self._casts.refill(
                {name: parameter.data for name, parameter in self.parameters.items()}
            )

    def prefetch(self) -> None:
        """Start gathering the unit in the background."""
        if not self._is_pinned:
            self._request()

    def drop_prefetched(self) -> None:
        """Free the unit's memory, unless it is in use."""
        if not self._is_in_use:
            self._await_arrival()
            self._memory.free()

    def _begin(self) -> None:
        self._inner = self._module.forward
        self._replaced.enter_context(forwarding(self._module, self._forward))
        self._mark_absent()

    def _end(self) -> None:
        self._replaced.close()
        super()._end()
        self._is_in_use = False
        self.drop_prefetched()
        self._casts.forget()
        self.calls.clear()

    @torch.compiler.disable  # type: ignore[untyped-decorator]
    def _forward(self, /, *args: Any, **kwargs: Any) -> Any:
        if self._is_pinned:
            return self._inner(*args, **kwargs)
        was_gathered, first = self._is_in_use, next_node_number()
        try:
            # A selective checkpoint expects the same operators when it recomputes, and ours differ from call to call.
            with DisableTorchDispatch():
                self._gather()
            outputs = self._inner(*args, **kwargs)
            self._casts.find()
            outputs = self._clone_weight_outputs(outputs)
            if not in_backward():
                with DisableTorchDispatch():
                    self._check_unchanged()
        finally:
            call = Call(range(first, next_node_number()), self._gather_for_backward, self._free)
            gradients_come_next = in_backward() and call.numbers  # it was recomputed
            if not was_gathered and not gradients_come_next:
                with DisableTorchDispatch():
                    self._free()
        if call.numbers:
            call.gather_for(_tensors_in(outputs))
            if not in_backward():  # the backward thread may number nodes separately
                self.calls.append(call)
        return outputs

    def _clone_weight_outputs(self, outputs: Any) -> Any:
        """Return ``outputs`` with any weights, or views of them, cloned so that they survive freeing the unit."""
        if any(map(self._is_weight, tree_leaves(outputs))):
            return tree_map_only(self._is_weight, Tensor.clone, outputs)
        return outputs

    def _is_weight(self, value: object) -> bool:
        return self._memory.contains(value) or self._casts.contains(value)

    def _gather(self) -> None:
        if not self._is_in_use:
            self._request()
            self._await_arrival()
            self._is_in_use = True
            if not self._is_pinned:
                self._point_at(self._memory.views)
                self._casts.refill(self._memory.views)
            self._prefetcher.note_use(self)

    def _request(self) -> None:
        if not self._memory.is_allocated and self._join is None:
            try:
                self._join = self._fetch(self._targets)
            except BaseException:
                self._memory.free()
                raise

    def _targets(self) -> Mapping[str, Tensor]:
        if not self._memory.is_allocated:
            self._memory.allocate()
        return self._memory.views

    def _await_arrival(self) -> None:
        if self._join is not None:
            self._join()
            self._join = None

    def _gather_for_backward(self, _gradients: object) -> None:
        if torch.is_grad_enabled():
            raise DistroMLError(
                "Gradients with create_graph=True need weights after fsdp has freed them. Leave those modules out of the "
                "adapter's fsdp_units, or use distributed.strategy: zero."
            )
        self._gather()
        after_backward(self._free)  # at the latest

    def _free(self) -> None:
        if self._is_in_use and not self._is_pinned:
            self._mark_absent()
            self._casts.free()
        self._is_in_use = False
        if self._prefetcher.expected is not self:  # backward needs the last unit again
            self.drop_prefetched()

    def _mark_absent(self) -> None:
        self._point_at(self._placeholders)
        for name, parameter in self.parameters.items():
            parameter.__class__ = self._absent[self._classes[name]]


def _tensors_in(outputs: Any) -> list[Tensor]:
    """Return the tensors that a module has returned, also those in the fields of a dataclass."""
    leaves = tree_leaves(outputs)
    records = filter(is_dataclass, leaves)
    values = [getattr(record, field.name, None) for record in records for field in fields(record)]
    return [leaf for leaf in (*leaves, *tree_leaves(values)) if isinstance(leaf, Tensor)]


def _hollow_as(values: Tensor, dtype: torch.dtype) -> Tensor:
    if values.dtype == dtype:
        return values
    return values.new_full((), torch.nan, dtype=dtype).expand(values.shape)


class _Absent(nn.Parameter):
    """The class of an FSDP unit's parameters while they are freed. Any use of their values gathers the unit."""

    unit: ClassVar[ModuleUnit]

    @classmethod
    def __torch_function__(
        cls, function: Any, types: Any, args: Any = (), kwargs: Any = None
    ) -> Any:
        if uses_values(function) or function is Tensor.data_ptr:
            cls.unit.used_outside()
            return function(*args, **kwargs or {})
        with DisableTorchFunctionSubclass():
            return function(*args, **kwargs or {})

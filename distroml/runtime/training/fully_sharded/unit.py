"""``Unit``: parameters that are gathered and freed together.

They stay the objects that ``build_model`` made, with their hooks and flags. Only their memory comes and goes.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any, ClassVar, NoReturn

import torch
from torch import Tensor, nn
from torch.distributed.device_mesh import DeviceMesh
from torch.utils._pytree import tree_leaves, tree_map_only

from distroml.errors import DistroMLError
from distroml.runtime.control.console import say
from distroml.runtime.training.fully_sharded.flat_memory import FlatMemory
from distroml.runtime.training.sharded.guards import uses_values
from distroml.runtime.training.sharded.pieces import Pieces
from distroml.runtime.training.state.hollow import hollow

Fetch = Callable[[Mapping[str, Tensor]], None]
"""Writes a unit's whole parameters into tensors of their names."""


class Unit:
    """Parameters that are whole for all of a step or an evaluation. Making it frees their memory."""

    def __init__(self, names: Sequence[str], pieces: Pieces, fetch: Fetch) -> None:
        self._pieces, self._fetch = pieces, fetch
        self.parameters = {name: pieces.parameters[name] for name in names}
        self._classes = {name: type(one) for name, one in self.parameters.items()}
        for parameter in self.parameters.values():
            hollow(parameter, pieces.device)
        self._hollow = {name: one.data for name, one in self.parameters.items()}
        self._is_pinned = False

    @contextmanager
    def computing(self) -> Iterator[None]:
        """Meanwhile the model may use the parameters.

        Raises:
            DistroMLError: they were changed, which the pieces would never know of.
        """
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
        forms, device = self._pieces.forms, self._pieces.device
        with torch.inference_mode(False):
            whole = {name: torch.empty_like(forms[name], device=device) for name in self.parameters}
        if whole:
            self._fetch(whole)
        self._point_at(whole)
        self._is_pinned = True

    def _point_at(self, memory: Mapping[str, Tensor]) -> None:
        for name, parameter in self.parameters.items():
            parameter.__class__ = self._classes[name]
            parameter.data = memory[name]

    def _check_unchanged(self) -> None:
        for name, parameter in self.parameters.items():
            for part in self._pieces.parts[name]:
                now, held = parameter.data[part.region.index], part.values
                if not (now.equal(held) or now.allclose(held, 0, 0, equal_nan=True)):
                    raise DistroMLError(
                        f"The parameter '{name}' was changed by something other than an optimizer. Under fsdp that reaches "
                        "only a copy, and would be lost. Use distributed.strategy: data_parallel."
                    )


class ModuleUnit(Unit):
    """The parameters of a module, which are whole only during its forward and its backward pass."""

    def __init__(
        self,
        names: Sequence[str],
        pieces: Pieces,
        fetch: Fetch,
        module: nn.Module,
        mesh: DeviceMesh,
    ) -> None:
        super().__init__(names, pieces, fetch)
        self._module, self._inner = module, module.forward
        self._own_forward: Any = None
        self._absent = type("Parameter", (_Absent,), {"unit": self})
        self._has_warned = False
        forms = {name: pieces.forms[name] for name in names}
        self._memory = FlatMemory(forms, self._fill, mesh, pieces.device)
        self._views = self._memory.views

    def __deepcopy__(self, memo: object) -> NoReturn:
        raise DistroMLError("Under fsdp the model cannot be copied. Use its state_dict().")

    def used_outside(self) -> None:
        """Code other than the module's forward pass is about to use one of the parameters."""
        if not self._has_warned:
            self._has_warned = True
            say(
                f"The fsdp unit of '{next(iter(self.parameters))}' is used outside of its forward pass, so it stays whole for "
                "the rest of that step or evaluation."
            )
        self._pin()

    def _begin(self) -> None:
        self._inner, self._own_forward = self._module.forward, vars(self._module).get("forward")
        self._module.forward = self._forward
        self._release()

    def _end(self) -> None:
        del self._module.forward
        if self._own_forward is not None:
            self._module.forward = self._own_forward
        super()._end()
        self._memory.reset()

    @torch.compiler.disable
    def _forward(self, /, *args: Any, **kwargs: Any) -> Any:
        if self._is_pinned:
            return self._inner(*args, **kwargs)
        try:
            return self._memory.call(self._compute, *args, **kwargs)
        finally:
            if not _in_backward():  # else it was recomputed, and its gradients come next
                self._release()

    def _compute(self, /, *args: Any, **kwargs: Any) -> Any:
        self._point_at(self._views)
        outputs = self._inner(*args, **kwargs)
        if not _in_backward():
            self._check_unchanged()
        if any(map(self._is_fleeting, _tensors(outputs))):
            outputs = tree_map_only(self._is_fleeting, Tensor.clone, outputs)
        for tensor in _tensors(outputs):
            if tensor.grad_fn is not None:
                tensor.register_hook(_refuse_second_order)
        return outputs

    def _is_fleeting(self, value: Any) -> bool:
        """Whether an output lies in memory that is about to be freed, or is a view: changed in place, that would lose the hook
        by which the parameters come back for the backward pass."""
        if not isinstance(value, Tensor) or value.layout != torch.strided or value.is_nested:
            return False
        storage = next(iter(self._views.values())).untyped_storage()
        return value.untyped_storage() is storage or (value.requires_grad and value._is_view())

    def _fill(self) -> None:
        self._fetch(self._views)
        if _in_backward() and not self._is_pinned:
            self._point_at(self._views)
            torch.autograd.Variable._execution_engine.queue_callback(self._release)

    def _release(self) -> None:
        if not self._is_pinned:
            self._point_at(self._hollow)
            for parameter in self.parameters.values():
                parameter.__class__ = self._absent


class _Absent(nn.Parameter):
    """The class of a unit's parameters while they are hollow: whatever needs their values gathers them."""

    unit: ClassVar[ModuleUnit]

    @classmethod
    def __torch_function__(
        cls, function: Any, types: Any, args: Any = (), kwargs: Any = None
    ) -> Any:
        if uses_values(function) or function is Tensor.data_ptr:
            cls.unit.used_outside()
            return function(*args, **kwargs or {})
        with torch._C.DisableTorchFunctionSubclass():
            return function(*args, **kwargs or {})


def _tensors(values: Any) -> list[Tensor]:
    return [one for one in tree_leaves(values) if isinstance(one, Tensor)]


def _in_backward() -> bool:
    return torch._C._current_graph_task_id() != -1


def _refuse_second_order(_gradient: Tensor) -> None:
    if torch.is_grad_enabled():
        raise DistroMLError(
            "Gradients with create_graph=True need weights after fsdp has freed them. Leave those modules out of the "
            "adapter's fsdp_units, or use distributed.strategy: zero."
        )

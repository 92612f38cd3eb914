"""Reads and restores what training changes in modules. A sharded tensor stands for this rank's part of it."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from distroml.errors import DistroMLError
from distroml.runtime.script.inside.state.capture.addresses import BUFFERS
from distroml.runtime.script.inside.state.capture.pickling import Copy
from distroml.runtime.training import torch_compat
from distroml.runtime.training.state.values.stateful import parameters_of
from distroml.runtime.training.state.values.variables.native import local_of


class ModelState:
    """The current modules, parameters and buffers of some models, by name.

    Create a new instance after each step, because a step may replace any of them.

    Args:
        optimizers: torch optimizers. Parameters that are in none of the models are included too.
    """

    def __init__(self, models: Mapping[str, nn.Module], optimizers: Sequence[Optimizer]) -> None:
        self.modules: dict[str, nn.Module] = {}
        self.parameters: dict[str, Tensor] = {}
        self.buffers: dict[str, Tensor] = {}
        seen: set[int] = set()
        # Through torch's tables, since ``named_parameters`` takes five times as long.
        unvisited: list[tuple[str, nn.Module | None]] = [*models.items()]
        for path, module in unvisited:
            if module is None or id(module) in seen:
                continue
            seen.add(id(module))
            self.modules[path] = module
            for name, member in torch_compat.parameter_table(module).items():
                if member is not None and id(member) not in seen:
                    seen.add(id(member))
                    self.parameters[f"{path}.{name}"] = member
            for name, member in torch_compat.buffer_table(module).items():
                if member is not None:
                    self.buffers[f"{path}.{name}"] = member
            for name, member in torch_compat.module_table(module).items():
                unvisited.append((f"{path}.{name}", member))
        for index, member in enumerate(parameters_of(*optimizers)):
            if id(member) not in seen:
                self.parameters[f"optimized {index}"] = member

    def flags(self) -> bytes:
        """Return which modules are in training mode, and which parameters require a gradient."""
        return bytes(bool(getattr(owner, name)) for owner, name in self._flags())

    def restore_flags(self, saved: bytes) -> None:
        for (owner, name), value in zip(self._flags(), saved, strict=True):
            if bool(getattr(owner, name)) != value:
                setattr(owner, name, bool(value))

    def restore_parameters(self, saved: Mapping[str, Tensor], copy: Copy = Tensor.copy_) -> None:
        """Overwrite the parameters with the ``saved`` values, which may be on any device.

        Raises:
            DistroMLError: the copies have other names, shapes or dtypes.
        """
        check_same_names("parameter", saved, self.parameters)
        for name, parameter in self.parameters.items():
            if _form(local := local_of(parameter).data) != _form(saved[name]):
                raise DistroMLError(f"the parameter {name} has changed its shape or dtype")
            copy(local, saved[name])

    def restore_buffers(self, saved: Mapping[str, Tensor], replaced: Collection[str] = ()) -> None:
        """Overwrite the existing buffers with the ``saved`` values, replacing those of another shape or dtype.

        Args:
            replaced: the result of ``Originals.replaced``. Those buffers are replaced too.
        """
        for name, tensor in saved.items():
            if (live := self.buffers.get(name)) is None:
                continue
            if _form(live) != _form(tensor) or repr((BUFFERS, name)) in replaced:
                module, key = self._owner_of(name)
                torch_compat.buffer_table(module)[key] = tensor
            elif not torch.equal(local_of(live), local_of(tensor)):  # an expanded one is read-only
                local_of(live).data.copy_(local_of(tensor))

    def persistent_buffers(self) -> list[str]:
        """Return the names of the buffers that a ``state_dict`` has."""
        owners = ((name, *self._owner_of(name)) for name in self.buffers)
        transient = torch_compat.non_persistent_buffers
        return [name for name, module, key in owners if key not in transient(module)]

    def add_buffers(self, saved: Mapping[str, Tensor], persistent: Collection[str]) -> None:
        """Register the ``saved`` buffers that are missing in this process because a step had created them."""
        for name in [saved_name for saved_name in saved if saved_name not in self.buffers]:
            module, key = self._owner_of(name)
            vars(module).pop(key, None)  # it may have been restored as a variable
            module.register_buffer(key, saved[name], persistent=name in persistent)

    def _owner_of(self, buffer: str) -> tuple[nn.Module, str]:
        path, _, key = buffer.rpartition(".")
        return self.modules[path], key

    def _flags(self) -> Iterator[tuple[object, str]]:
        yield from ((module, "training") for module in self.modules.values())
        yield from ((parameter, "requires_grad") for parameter in self.parameters.values())


def check_same_names(kind: str, saved: Iterable[str], live: Iterable[str]) -> None:
    """Raise ``DistroMLError`` if the ``saved`` and ``live`` names differ.

    ``kind`` says in the message what they name, such as "parameter" or "buffer".
    """
    if other := sorted({*saved} ^ {*live}):
        raise DistroMLError(f"only one of the two processes has the {kind} {other[0]}")


def _form(tensor: Tensor) -> tuple[torch.Size, torch.dtype]:
    return tensor.shape, tensor.dtype


def outermost(modules: Mapping[str, nn.Module]) -> dict[str, nn.Module]:
    """Return the modules that are not part of another one."""
    inner = {
        id(child)
        for module in modules.values()
        for child in module.modules()
        if child is not module
    }
    return {name: module for name, module in modules.items() if id(module) not in inner}

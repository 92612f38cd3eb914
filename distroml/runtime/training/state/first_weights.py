"""The weights that a run begins with, also of a model on the meta device, which no rank may have room for.

Such a model is initialized one module at a time, on the CPU, with random numbers that are keyed by the module's name. So its
first weights depend neither on the strategy nor on which rank makes which of them.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Collection, Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any

import torch
from torch import Tensor, nn

from distroml.errors import DistroMLError
from distroml.runtime.training.state.as_built import tensors_of
from distroml.runtime.training.state.hollow import fill, hollow, is_hollow
from distroml.runtime.training.state.module_names import plain_names
from distroml.runtime.training.state.seeding import seed_all
from distroml.runtime.training.state.weights_file import weights_for
from distroml.runtime.training.torch_compat import (
    RESET_PARAMETERS,
    buffer_table,
    parameter_table,
    version_of,
)

if TYPE_CHECKING:
    from distroml.runtime.training.adapter import FrameworkAdapter

CUT_THE_MODEL = frozenset({"fsdp", "hsdp", "pipeline", "tensor", "hybrid"})
"""Strategies under which no rank keeps all parameters."""


def placed(adapter: FrameworkAdapter, model: nn.Module) -> nn.Module:
    """Make what ``build_model`` returned ready for ``build_optimizer``.

    Where the strategy cuts the model, only its buffers go to the device. Parameters wait on the host until they are cut, and
    those of the meta device become hollow.
    """
    whole = adapter.spec.distributed.kind not in CUT_THE_MODEL
    missing = {tensor for _, tensor in tensors_of(model) if tensor.is_meta}
    if missing:
        _refuse_loose_tensors(model)
        later = set() if whole else missing & set(model.parameters())
        for tensor, values in _initialized(adapter, model, missing - later):
            fill(tensor, values.to(adapter.device))
        for parameter in model.parameters():
            if parameter in later:
                hollow(parameter, adapter.device)
    if whole:
        return model.to(adapter.device)
    for buffer in model.buffers():
        fill(buffer, buffer.to(adapter.device))
    return model


def first_weights(
    adapter: FrameworkAdapter, model: nn.Module, wanted: Collection[nn.Parameter] | None = None
) -> Iterator[tuple[Tensor, Tensor]]:
    """The ``wanted`` parameters of a new model (None: all) with their values. Copy what is needed before the next one."""
    parameters = list(model.parameters() if wanted is None else wanted)
    yield from ((one, one.detach()) for one in parameters if not is_hollow(one))
    missing: set[Tensor] = set(filter(is_hollow, parameters))
    start = adapter.spec.init_from
    if missing and start is not None and start.file is not None:
        weights = weights_for(model, start.file)  # mapped: only what is copied is read
        for name, parameter in model.named_parameters(remove_duplicate=False):
            if parameter in missing and name in weights:
                missing.remove(parameter)
                yield parameter, weights[name].detach().to(parameter.dtype)
    yield from _initialized(adapter, model, missing)


def reset(module: nn.Module) -> None:
    """Initialize a module by its own method, under either of the names that torch's layers have for it."""
    method = getattr(module, "reset_parameters", None) or getattr(module, RESET_PARAMETERS, None)
    if method is not None:
        method()


def _initialized(
    adapter: FrameworkAdapter, model: nn.Module, wanted: set[Tensor]
) -> Iterator[tuple[Tensor, Tensor]]:
    """Values for tensors that have none. One that is tied belongs to the first module that has it."""
    if not wanted:
        return
    left, plain = set(wanted), plain_names(model)
    if adapter.spec.init_from is not None:  # which will bring them
        for tensor in model.state_dict(keep_vars=True).values():
            if isinstance(tensor, Tensor) and tensor in left:
                left.remove(tensor)
                yield tensor, torch.zeros(tensor.shape, dtype=tensor.dtype)
    stand_ins = _StandIns(model)
    for path, module in model.named_modules():
        own = {tensor: leaf for leaf, tensor in _own(module).items() if tensor in left}
        if not own:
            continue
        left -= own.keys()
        blanks = {tensor: _blank(tensor, "cpu") for tensor in _own(module).values()}
        with stand_ins.but_for(blanks), torch.no_grad():
            seed_all(adapter.spec.seed, "weights", plain(path))
            for name, one in {plain(at): model.get_submodule(at) for at in _outwards(path)}.items():
                adapter.init_module(name, one)
            made = _own(module)
        for tensor, leaf in own.items():
            _check_set(plain(f"{path}.{leaf}".lstrip(".")), made[leaf], blanks[tensor])
            yield tensor, made[leaf].detach().to(tensor.dtype)
        del blanks, made


def _outwards(path: str) -> list[str]:
    """A module and those around it: as in constructors, an outer one has the last word."""
    parts = path.split(".") if path else []
    return [".".join(parts[:length]) for length in range(len(parts), -1, -1)]


def _own(module: nn.Module) -> dict[str, Tensor]:
    both = {**parameter_table(module), **buffer_table(module)}
    return {leaf: tensor for leaf, tensor in both.items() if tensor is not None}


def _blank(like: Tensor, device: str) -> Tensor:
    value = math.nan if like.is_floating_point() else 0
    blank = torch.full(like.shape, value, dtype=like.dtype, device=device)
    return nn.Parameter(blank, like.requires_grad) if isinstance(like, nn.Parameter) else blank


class _StandIns:
    """Meta tensors for all those of a model, so that an outer module's method can change only the module in hand."""

    def __init__(self, model: nn.Module) -> None:
        self._tables: list[dict[str, Any]] = [
            table
            for one in model.modules()
            for table in (parameter_table(one), buffer_table(one))
            if table
        ]
        on_meta = {tensor: _blank(tensor, "meta") for _, tensor in tensors_of(model)}
        self._real = [dict(table) for table in self._tables]
        self._on_meta = [
            {leaf: on_meta.get(one, one) for leaf, one in table.items()} for table in self._tables
        ]
        self._places: dict[Tensor, list[tuple[dict[str, Any], str]]] = defaultdict(list)
        for table in self._tables:
            for leaf, tensor in table.items():
                self._places[tensor].append((table, leaf))

    @contextmanager
    def but_for(self, blanks: dict[Tensor, Tensor]) -> Iterator[None]:
        """Meanwhile the model has ``blanks`` in the place of some tensors, and stand-ins for the others."""
        self._put(self._on_meta)
        for tensor, blank in blanks.items():
            for table, leaf in self._places[tensor]:
                table[leaf] = blank
        try:
            yield
        finally:
            self._put(self._real)

    def _put(self, contents: list[dict[str, Any]]) -> None:
        for table, entries in zip(self._tables, contents, strict=True):
            table.update(entries)


def _check_set(name: str, made: Tensor, blank: Tensor) -> None:
    if made.is_meta or made.shape != blank.shape:
        is_set = False
    elif made.is_floating_point():
        is_set = not made.isnan().any()
    else:
        is_set = made is not blank or version_of(made) > 0 or bool(made.any())
    if not is_set:
        raise DistroMLError(
            f"build_model made '{name}' on the meta device, and nothing gives it values. Set it in a method reset_parameters "
            "of its module, or in the adapter's init_module(self, name, module)."
        )


def _refuse_loose_tensors(model: nn.Module) -> None:
    for path, module in model.named_modules():
        for leaf, value in vars(module).items():
            if isinstance(value, Tensor) and value.is_meta:
                raise DistroMLError(
                    f"build_model made '{f'{path}.{leaf}'.lstrip('.')}' on the meta device, but it is neither a parameter nor "
                    "a buffer, so it would never get values. Use register_buffer, or make it with device='cpu'."
                )

"""Initial values for a model on the meta device, which may not fit on any rank.

Such a model is initialized one module at a time, on the CPU, with random numbers that are keyed by the module's name. So its
initial weights depend neither on the strategy nor on which rank makes which of them.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import contextmanager
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.utils import parametrize
from torch.optim.swa_utils import AveragedModel

from distroml.errors import DistroMLError
from distroml.runtime.control.worker_side import start_progress
from distroml.runtime.training.state import guesses
from distroml.runtime.training.state.initialization import library_init
from distroml.runtime.training.state.initialization.protocols import ModelBuilder
from distroml.runtime.training.state.modules.as_built import tensors_of
from distroml.runtime.training.state.modules.module_names import plain_names
from distroml.runtime.training.state.values.seeding import seed_all
from distroml.runtime.training.torch_compat import (
    RESET_PARAMETERS,
    buffer_table,
    parameter_table,
    version_of,
)

_CONSTANT = "_distroml_constant"
"""Attribute of a tensor that is being initialized: what a constructor had filled it with."""


def reset(module: nn.Module) -> None:
    """Initialize a module with its ``reset_parameters``, and then as ``transformers`` or ``peft`` would.

    Tensors that a constructor later filled with a constant, such as LoRA's second matrix, get that constant again.
    """
    method = getattr(module, "reset_parameters", None) or getattr(module, RESET_PARAMETERS, None)
    if method is not None:
        method()
    library_init.initialize(module)
    for tensor in _own(module).values():
        if _CONSTANT in vars(tensor):
            tensor.fill_(vars(tensor)[_CONSTANT])


class Initializer:
    """Computes the initial values of a meta-device model, one module at a time, with the adapter's ``init_module``.

    Args:
        constants: the constants that constructors filled tensors with, which ``reset`` applies again.
    """

    def __init__(
        self, adapter: ModelBuilder, model: nn.Module, constants: Mapping[Tensor, Any]
    ) -> None:
        self._adapter, self._model, self._constants = adapter, model, constants
        self._on_meta: dict[Tensor, Tensor] = {}

    def values(
        self, wanted: Collection[Tensor], may_stay_unset: Callable[[Tensor], bool]
    ) -> Iterator[tuple[Tensor, Tensor]]:
        """Yield each ``wanted`` tensor with initial values. The first module that has a tied tensor initializes it.

        Raises:
            DistroMLError: nothing initializes a tensor, and ``may_stay_unset`` does not allow zeros for it.
        """
        if not wanted:
            return
        adapter, model = self._adapter, self._model
        left, plain = set(wanted), plain_names(model)
        for _, tensor in tensors_of(model):
            if tensor not in self._on_meta:
                self._on_meta[tensor] = _blank(tensor, "meta")
        stand_ins = _MetaPlaceholders(model, self._on_meta)
        for path, module in model.named_modules():
            own = {tensor: leaf for leaf, tensor in _own(module).items() if tensor in left}
            if not own:
                continue
            left -= own.keys()
            blanks = {tensor: _blank(tensor, "cpu") for tensor in _own(module).values()}
            for tensor in blanks.keys() & self._constants.keys():
                vars(blanks[tensor])[_CONSTANT] = self._constants[tensor]
            around: dict[str, nn.Module] = {}
            for at in _outwards(path):  # a wrapper has the name of its content, and is left out
                around.setdefault(plain(at), model.get_submodule(at))
            with stand_ins.but_for(blanks), torch.no_grad():
                seed_all(adapter.spec.seed, "weights", plain(path))
                try:
                    with (
                        _through_parametrization(model, path),
                        library_init.initializing(model, path),
                    ):
                        for name, ancestor in around.items():
                            adapter.init_module(name, ancestor)
                except RuntimeError as error:
                    if "meta" not in str(error):
                        raise
                    raise DistroMLError(
                        f"The initialization of '{plain(path)}' needs the values of another module, but on the meta device "
                        f"one module at a time has memory. Build this part on the CPU. Torch reported: {error}"
                    ) from error
                initialized = _own(module)
            start_progress.advanced()
            for tensor, leaf in own.items():
                if _is_set(initialized[leaf], blanks[tensor]):
                    yield tensor, initialized[leaf].detach().to(tensor.dtype)
                elif may_stay_unset(tensor):
                    yield tensor, torch.zeros(tensor.shape, dtype=tensor.dtype)
                else:
                    raise DistroMLError(
                        f"build_model made '{plain(f'{path}.{leaf}'.lstrip('.'))}' on the meta device, and nothing initializes "
                        "it. Set it in a method reset_parameters of its module, or in the adapter's "
                        "init_module(self, name, module)."
                    )
            del blanks, initialized


@contextmanager
def _through_parametrization(model: nn.Module, path: str) -> Iterator[None]:
    """Propagate the initialization of a parametrized weight, as under ``weight_norm``, to its original tensors.

    This does nothing unless the module at ``path`` holds such originals.
    """
    originals = model.get_submodule(path)
    if not isinstance(originals, parametrize.ParametrizationList):
        yield
        return
    *owner, _, leaf = path.split(".")
    with parametrize.cached():
        yield
        if not all(tensor.isnan().all() for tensor in _own(originals).values()):
            return
        weight = getattr(model.get_submodule(".".join(owner)), leaf)
    if weight.is_meta or weight.isnan().any():
        return
    if all(hasattr(parametrization, "right_inverse") for parametrization in originals):
        originals.right_inverse(weight)
    elif originals.is_tensor and not any(
        hasattr(parametrization, "right_inverse") for parametrization in originals
    ):
        _own(originals)["original"].copy_(weight)


def _outwards(path: str) -> list[str]:
    """Return a module's path and those of its ancestors, innermost first, so outer initializers take precedence."""
    parts = path.split(".") if path else []
    return [".".join(parts[:length]) for length in range(len(parts), -1, -1)]


def _own(module: nn.Module) -> dict[str, Tensor]:
    both = {**parameter_table(module), **buffer_table(module)}
    return {leaf: tensor for leaf, tensor in both.items() if tensor is not None}


def _blank(like: Tensor, device: str) -> Tensor:
    value = math.nan if like.is_floating_point() else 0
    blank = torch.full(like.shape, value, dtype=like.dtype, device=device)
    if isinstance(like, nn.Parameter):
        blank = nn.Parameter(blank, like.requires_grad)
    # Copy only public attributes. Libraries use private ones to mark a tensor as already initialized.
    vars(blank).update(
        {name: value for name, value in vars(like).items() if not name.startswith("_")}
    )
    return blank


class _MetaPlaceholders:
    """Meta placeholders for a model's tensors, so that a parent's initializer affects only the current module."""

    def __init__(self, model: nn.Module, on_meta: Mapping[Tensor, Tensor]) -> None:
        self._tables: list[dict[str, Any]] = [
            table
            for module in model.modules()
            for table in (parameter_table(module), buffer_table(module))
            if table
        ]
        self._real = [dict(table) for table in self._tables]
        self._on_meta = [
            {leaf: on_meta.get(original, original) for leaf, original in table.items()}
            for table in self._tables
        ]
        self._places: dict[Tensor, list[tuple[dict[str, Any], str]]] = defaultdict(list)
        for table in self._tables:
            for leaf, tensor in table.items():
                self._places[tensor].append((table, leaf))

    @contextmanager
    def but_for(self, blanks: dict[Tensor, Tensor]) -> Iterator[None]:
        """Temporarily replace the keys of ``blanks`` with its values, and all other tensors with meta placeholders."""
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


def _is_set(initialized: Tensor, blank: Tensor) -> bool:
    if initialized.is_meta or initialized.shape != blank.shape:
        return False
    if initialized.is_floating_point():
        return not initialized.isnan().any()
    return initialized is not blank or version_of(initialized) > 0 or bool(initialized.any())


def refuse_loose_tensors(model: nn.Module, known: Collection[Tensor]) -> None:
    """Check that the model's only meta tensors are parameters, buffers or among ``known``.

    Other meta tensors inside a list, tuple or dict cause only a warning.

    Raises:
        DistroMLError: a plain attribute or a TorchScript module is on the meta device, so it cannot be initialized.
    """
    plain, own = plain_names(model), {tensor for _, tensor in tensors_of(model)}
    for path, module in model.named_modules():
        if isinstance(module, torch.jit.ScriptModule) and any(
            t.is_meta for t in module.parameters()
        ):
            raise DistroMLError(
                f"'{plain(path) or 'The model'}' is TorchScript on the meta device, which cannot be initialized. Build it on "
                "the CPU."
            )
        tables = [parameter_table(module), buffer_table(module)]
        for leaf, value in vars(module).items():
            if is_recomputed(module, leaf) or any(value is table for table in tables):
                continue
            inner = value.values() if isinstance(value, dict) else value
            for item in inner if isinstance(value, (dict, list, tuple)) else [value]:
                if (
                    isinstance(item, Tensor)
                    and item.is_meta
                    and item not in own
                    and item not in known
                ):
                    _report_loose(plain(f"{path}.{leaf}".lstrip(".")), is_nested=item is not value)


def _report_loose(name: str, *, is_nested: bool) -> None:
    problem = f"build_model made '{name}' on the meta device, but it is neither a parameter nor a buffer, so it is never initialized."
    advice = "Use register_buffer, or make it with device='cpu'."
    if not is_nested:
        raise DistroMLError(f"{problem} {advice}")
    # A list or dict is often a cache, or a record of shapes, whose values nobody reads.
    guesses.unsure("meta tensors", problem, "It stays without values.", advice)


def is_recomputed(module: nn.Module, leaf: str) -> bool:
    """Return whether the attribute is one that the hooks of ``weight_norm``, ``spectral_norm`` or pruning set before
    each call.
    """
    return any(f"{leaf}_{end}" in parameter_table(module) for end in ("v", "orig"))


def guard_meta_modules(modules: Mapping[str, nn.Module]) -> None:
    """Make ``modules`` raise if called with weights on the meta device, where some PyTorch functions return garbage."""
    for name, module in modules.items():
        if isinstance(module, AveragedModel) and module.n_averaged.is_meta:
            module.n_averaged = torch.zeros_like(module.n_averaged, device="cpu")
        if any(tensor.is_meta for tensor in _own(module).values()):
            module.register_forward_pre_hook(partial(_check_has_values, name))


def _check_has_values(name: str, module: nn.Module, args: tuple[Any, ...]) -> None:
    is_tracing = any(isinstance(argument, Tensor) and argument.is_meta for argument in args)
    if not is_tracing and any(tensor.is_meta for tensor in _own(module).values()):
        raise DistroMLError(
            f"{name} is called, but it is on the meta device and has no values. Only the model that build_model returns, and "
            "copies of it, are initialized: build other models on the CPU."
        )

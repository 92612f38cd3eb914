"""Canonical names for modules and tensors, without the prefixes that wrappers add."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping
from typing import TypeVar

from torch import nn
from torch.nn.parallel import DataParallel, DistributedDataParallel

from distroml.runtime.training.state import arithmetic_flags
from distroml.runtime.training.torch_compat import CHECKPOINTED, COMPILED

PARALLEL = "module."
"""The name component that ``DataParallel`` and ``DistributedDataParallel`` add."""

T = TypeVar("T")


def unwrapped(name: str) -> str:
    """Strip the components that ``torch.compile`` and activation checkpointing add to a name."""
    name += "."  # a wrapped module's own name ends with the wrapper's
    if arithmetic_flags.strips_wrapper_names():  # names are part of a state's digest
        name = name.replace(CHECKPOINTED, "")
    return name.replace(COMPILED, "").removesuffix(".")


def plain_names(model: nn.Module) -> Callable[[str], str]:
    """Map the names of the model's parts, or those in its ``state_dict``, to their names in the unwrapped model."""
    wrappers = [
        f"{unwrapped(path)}.{PARALLEL}".lstrip(".")
        for path, module in model.named_modules()
        if isinstance(module, (DataParallel, DistributedDataParallel))
    ]

    def plain(name: str) -> str:
        name = unwrapped(name) + "."
        for prefix in reversed(wrappers):
            if name.startswith(prefix):
                name = prefix.removesuffix(PARALLEL) + name[len(prefix) :]
        return name.removesuffix(".")

    return plain if wrappers else unwrapped


def parameters_by_name(model: nn.Module) -> dict[str, nn.Parameter]:
    """Return the model's parameters, each under its first name with wrapper prefixes removed."""
    plain = plain_names(model)
    return {plain(name): parameter for name, parameter in model.named_parameters()}


def own_names(saved: Iterable[str], own: Collection[str]) -> dict[str, str]:
    """Map saved names, which may have wrapper prefixes, to the unwrapped model's names in ``own``.

    Earlier versions saved the names that wrappers make, and files from elsewhere have those of data parallel ones.
    """
    mapping = {}
    for name in saved:
        bare = unwrapped(name)
        likely = (bare, bare.removeprefix(PARALLEL), PARALLEL + bare)
        mapping[name] = next((candidate for candidate in likely if candidate in own), bare)
    return mapping


def fitted(saved: Mapping[str, T], own: Collection[str]) -> dict[str, T]:
    """Rename the entries of ``saved`` to match the model's names in ``own``, ignoring wrapper prefixes."""
    names = own_names(saved, own)
    return {names[name]: value for name, value in saved.items()}

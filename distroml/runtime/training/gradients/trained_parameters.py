"""Tracks which parameters of a model are trainable, since users freeze, unfreeze and replace layers mid-run."""

from __future__ import annotations

import hashlib
from collections.abc import Iterable, Mapping
from itertools import chain
from operator import attrgetter
from typing import Any

import torch
from torch import Tensor, nn

from distroml.runtime.training.state import arithmetic_flags
from distroml.runtime.training.state.modules.module_names import parameters_by_name
from distroml.runtime.training.torch_compat import module_table, parameter_table, version_of

_is_trained = attrgetter("requires_grad")


class TrainedParameters:
    """The parameters of some modules, and which of them require gradients.

    Args:
        roots: modules by the prefix of their parameters' names; "" for the model itself.
    """

    def __init__(self, roots: Mapping[str, nn.Module]) -> None:
        self._roots = roots
        self._tables: list[dict[str, Any]] = []
        """The dicts in which the modules store their parameters and submodules."""
        self._found: list[int] = []
        self._flags: list[bool] = []
        self.modules: dict[str, nn.Module] = {}
        """All modules by name; replaced by a new dict when the tree changes."""
        self.named: dict[str, nn.Parameter] = {}
        """All parameters, by name."""
        self.all: list[nn.Parameter] = []
        """Each parameter once, including frozen ones; replaced by a new list when they change."""
        self.names: dict[nn.Parameter, str] = {}
        """Names of the parameters that require gradients; replaced by a new dict when they
        change."""
        self.memory_moves = False
        """Whether a strategy routinely reallocates the parameters, so that a new address does not indicate a change."""
        self._read()

    def refresh(self) -> None:
        """Rescan the modules for changes. At about a microsecond per ten parameters, this can run in every step."""
        if self._look() != self._found or list(map(_is_trained, self.all)) != self._flags:
            self._read()

    def versions(self) -> list[int]:
        """Return values that change when a parameter is modified in place or reallocated, except by fused optimizers."""
        addresses = () if self.memory_moves else map(Tensor.data_ptr, self.all)
        return [*map(version_of, self.all), *addresses]

    def changed_since(self, versions: list[int]) -> list[bool]:
        """Return for each parameter whether it has changed since these ``versions``."""
        now, count = self.versions(), len(self.all)
        return [now[at::count] != versions[at::count] for at in range(count)]

    def fingerprint(self) -> int:
        """Return a 53-bit checksum of all parameter values, for comparing ranks."""
        sums = [int(_words_of(parameter).sum(dtype=torch.int64)) for parameter in self.all]
        digest = hashlib.blake2b(repr(sums).encode(), digest_size=8).digest()
        return int.from_bytes(digest, "big") >> 11

    def _look(self) -> list[int]:
        """Return the ids of all parameters and submodules. ``all`` and ``modules`` keep them alive, so none is reused."""
        return list(map(id, chain.from_iterable(table.values() for table in self._tables)))

    def _read(self) -> None:
        modules: dict[str, nn.Module] = {}
        named: dict[nn.Parameter, str] = {}
        for root, module in self._roots.items():
            prefix = f"{root}." if root else ""
            modules |= {prefix + path: submodule for path, submodule in module.named_modules()}
            # Checkpoints have gradients and error feedback under these names.
            own = (
                parameters_by_name(module)
                if arithmetic_flags.strips_wrapper_names()
                else dict(module.named_parameters())
            )
            for name, parameter in own.items():
                named.setdefault(parameter, prefix + name)
        if not _same(modules.values(), self.modules.values()):
            self.modules = modules
        self.named = {name: parameter for parameter, name in named.items()}
        if not _same(named, self.all):
            self.all = list(named)
        self._flags = list(map(_is_trained, self.all))
        self._tables = [
            table
            for submodule in self.modules.values()
            for table in (parameter_table(submodule), module_table(submodule))
        ]
        self._found = self._look()
        trained = {parameter: name for parameter, name in named.items() if parameter.requires_grad}
        if not _same(trained, self.names):
            self.names = trained


def _same(first: Iterable[object], second: Iterable[object]) -> bool:
    """Return whether both iterables yield the same objects in the same order."""
    return list(map(id, first)) == list(map(id, second))


def _words_of(parameter: nn.Parameter) -> Tensor:
    """Return a parameter's bits as flat integers: one per element for 2- and 4-byte dtypes, else one per byte."""
    flat = parameter.detach().contiguous().reshape(-1)
    return flat.view({2: torch.int16, 4: torch.int32}.get(flat.element_size(), torch.uint8))

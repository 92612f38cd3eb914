"""Discovery of a script's models, optimizers and other state for ``distroml.steps``."""

from __future__ import annotations

import concurrent.futures
import gc
from collections.abc import Iterator, Mapping
from typing import Any

import torch
from torch import nn
from torch.optim import Optimizer
from torch.utils.data import DataLoader

from distroml.runtime.script.inside import log
from distroml.runtime.script.inside.memory.state import batches, shards
from distroml.runtime.script.inside.memory.state.batches import Epochs
from distroml.runtime.script.inside.shared.loaders.persistent import PersistentLoaders
from distroml.runtime.script.inside.shared.snapshots.addresses import Originals, tensors_in
from distroml.runtime.script.inside.shared.variables.carried import Variables
from distroml.runtime.script.inside.shared.variables.frames import Callers
from distroml.runtime.training.state.values.seeding import accelerator_in_use
from distroml.runtime.training.state.values.stateful import has_state_dict, parameters_of
from distroml.runtime.training.state.values.variables import members


class ScriptObjects:
    """The script's models and optimizers, with a ``state_dict`` for everything else that its steps change.

    Create it on the script's thread when the loop starts.

    Args:
        objects: the objects that the script passed, by name. Models, optimizers and loaders among its variables are
            included too.
    """

    def __init__(self, objects: Mapping[str, Any], epochs: Epochs | None) -> None:
        self._objects, self._epochs = _flattened(objects), epochs
        self._callers = Callers()
        named = {
            **self._objects,
            **{f"{root} {name}": value for root, name, value in self._variables()},
        }
        self.modules, self.optimizers = _of_type(named, nn.Module), _of_type(named, Optimizer)
        self._engines = shards.engines_among([*self.modules.values()])
        self._stateful = {
            name: value
            for name, value in self._objects.items()
            if has_state_dict(value) and not isinstance(value, nn.Module | Optimizer)
            if not any(engine.owns(value) for engine in self._engines)
        }
        self._loaders = PersistentLoaders()
        for name, loader in _of_type(named, DataLoader).items():
            if name not in self._stateful and not (epochs and loader is epochs.loader):
                self._loaders.add(loader, name)
        self._originals = Originals(self._stateful)
        self._for_graphs = {
            name
            for _, name, value in (self._variables() if _has_captured_graph() else ())
            if tensors_in({name: value})
        }
        """The variables that a CUDA graph may read and write, although the script's code never does again."""
        self._watched = Variables(self._roots, self._apart, self._ignores)
        batches.watch_iterators()

    def state_dict(self) -> dict[str, Any]:
        self._watched.scan(is_thorough=True)
        return {
            "stateful": {name: stateful.state_dict() for name, stateful in self._stateful.items()},
            "replaced": self._originals.replaced(self._stateful),
            "iterators": self._iterators(),
            "epochs": self._epochs and self._epochs.state_dict(),
            "loaders": self._loaders.state_dict(but=()),
            "variables": self._watched.state_dict(),
        }

    def load_state_dict(self, saved: dict[str, Any]) -> None:
        self._watched.load_what_fits(saved["variables"])  # fetching batches may read them
        with self._originals.kept(lambda: self._stateful, saved["replaced"]):
            for name, stateful in self._stateful.items():
                stateful.load_state_dict(saved["stateful"][name])
        roots = self._callers.roots()
        for loader, places in saved["iterators"].items():
            iterator = iter(self._stateful[loader])
            for root, name in places:
                members.assign(roots[root], name, iterator)
        self._loaders.load_state_dict(saved["loaders"])
        if self._epochs is not None:
            self._epochs.load_state_dict(saved["epochs"])
        self._watched.load_state_dict(saved["variables"])

    def _iterators(self) -> dict[str, list[tuple[str, str]]]:
        """Return the script variables that hold each stateful loader's iterator, by loader name.

        Any other iterator in the middle of an epoch is reported as a risk, because its position cannot be restored.
        """
        loaders = {
            id(iterator): name
            for name, loader in self._stateful.items()
            if isinstance(loader, DataLoader)
            for iterator in vars(loader).values()
            if isinstance(iterator, Iterator)
        }
        holders: dict[str, list[tuple[str, str]]] = {}
        for root, name, value in self._variables():
            if id(value) in loaders:
                holders.setdefault(loaders[id(value)], []).append((root, name))
        is_lost = any(
            loaders.get(id(iterator)) not in holders for iterator in batches.open_iterators()
        )
        log.at_risk(
            "iterators",
            "it reads a DataLoader whose position a snapshot cannot hold" * is_lost,
            "write 'for step, batch in distroml.steps(..., batches=loader)'",
        )
        return holders

    def _variables(self) -> Iterator[tuple[str, str, object]]:
        """Yield (scope name, variable name, value) for the script's running functions and modules."""
        for root, scope in self._callers.roots().items():
            for name, value in members.members_of(scope).items():
                yield root, str(name), value

    def _roots(self) -> dict[str, object]:
        kept = self._stateful.keys() | self.optimizers.keys()
        passed = {
            name: value
            for name, value in self._objects.items()
            if name not in kept and not any(value is part for part in self._of_engines())
        }
        models = {
            f"model of engine {index}": engine.model for index, engine in enumerate(self._engines)
        }
        return passed | models | self._callers.roots()

    def _of_engines(self) -> list[object]:
        return [part for engine in self._engines for part in engine.parts]

    def _apart(self) -> Iterator[object]:
        for module in self.modules.values():
            yield from module.parameters()
            yield from module.buffers()
        yield from parameters_of(*self.optimizers.values())
        yield from self.optimizers.values()
        yield from self._stateful.values()
        yield from self._of_engines()

    def _ignores(self, owner: object, name: str) -> bool:
        """Return whether to skip a variable: one that is never read again, or a future tied to this process."""
        if name not in self._for_graphs and self._callers.is_dead(owner, name):
            return True
        value = dict.get(owner, name) if isinstance(owner, dict) else None
        return issubclass(type(value), concurrent.futures.Future)


def _has_captured_graph() -> bool:
    """Return whether this process has a ``CUDAGraph``, or its counterpart for another accelerator."""
    if (accelerator := accelerator_in_use()) is None:
        return False
    name = accelerator.__name__.rpartition(".")[2].upper()
    kinds = getattr(accelerator, f"{name}Graph", ()), getattr(torch.accelerator, "Graph", ())
    return any(issubclass(type(obj), kinds) for obj in gc.get_objects())


def _flattened(objects: Mapping[str, Any]) -> dict[str, Any]:
    """Expand lists such as ``optimizer=[first, second]`` into separately named items, and drop None."""
    flat: dict[str, Any] = {}
    for name, value in objects.items():
        if isinstance(value, list | tuple) and value and all(map(has_state_dict, value)):
            flat |= {f"{name}[{index}]": item for index, item in enumerate(value)}
        elif value is not None:
            flat[name] = value
    return flat


def _of_type(named: Mapping[str, Any], kind: type) -> dict[str, Any]:
    """Return each distinct object of type ``kind``, under its first name."""
    names: dict[int, str] = {}
    for name, value in named.items():
        if issubclass(type(value), kind):
            names.setdefault(id(value), name)
    return {name: named[name] for name in names.values()}

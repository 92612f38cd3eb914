"""Discovery of a script's models, optimizers and other state for its own loops."""

from __future__ import annotations

import concurrent.futures
import gc
import sys
import weakref
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager
from types import GeneratorType
from typing import Any, Protocol, cast

import torch
from torch import nn
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler
from torch.utils.data import DataLoader

from distroml.model.layout.obstacles import NoSnapshot
from distroml.runtime.script.inside import log
from distroml.runtime.script.inside.state.capture import scalers, shards
from distroml.runtime.script.inside.state.capture.addresses import Originals, tensors_in
from distroml.runtime.script.inside.state.capture.models import outermost
from distroml.runtime.script.inside.state.edits import edit, schedules, settings
from distroml.runtime.script.inside.state.inventory import Inventory, batches, discovery
from distroml.runtime.script.inside.state.inventory.batches import Epochs
from distroml.runtime.script.inside.state.inventory.hooks import Hooks
from distroml.runtime.script.inside.state.inventory.pass_counters import PassCounters
from distroml.runtime.script.inside.state.loaders.batches import Batches, Proxy
from distroml.runtime.script.inside.state.loaders.persistent import PersistentLoaders
from distroml.runtime.script.inside.state.variables.carried import Variables
from distroml.runtime.script.inside.state.variables.frames import Callers, script_frames
from distroml.runtime.training.state.values.seeding import accelerator_in_use
from distroml.runtime.training.state.values.stateful import has_state_dict, parameters_of
from distroml.runtime.training.state.values.variables import members, policy
from distroml.runtime.training.state.values.variables.search import Path

MAX_LISTED = 8


class Readers(Protocol):
    """The marked loops of a script, which restore the positions of what they read by themselves."""

    def trackers(self) -> list[Batches]: ...
    def mover_of(self, iterator: object) -> object | None: ...
    def can_restore(self, iterator: object) -> bool: ...
    def held(self, variables: Variables) -> dict[Path, object]: ...
    def saved(self, iterator: Any, variables: Variables) -> Any: ...
    def restored(self, path: Path, saved: Any, variables: Variables) -> object: ...


class ScriptObjects:
    """The script's models and optimizers, with a ``state_dict`` for everything else that its steps change.

    Create it on the script's thread when the loop starts.

    Args:
        objects: the objects that the script passed, by name. Models, optimizers and loaders that can be reached from its
            variables are included too.
        readers: the loader of ``distroml.steps``, or the script's marked loops.
    """

    def __init__(self, objects: Mapping[str, Any], readers: Epochs | Readers | None) -> None:
        self._objects = _flattened(objects)
        self._epochs = readers if isinstance(readers, Epochs) else None
        self._readers = None if isinstance(readers, Epochs) else readers
        self._callers = Callers(may_end=True)
        self._found = discovery.find(self._objects, self._callers.roots(), self._callers.is_dead)
        self.hooks = Hooks()
        self._sort()
        self._loaders = PersistentLoaders()
        own = discovery.find({"": self._epochs.loader}, {}).values() if self._epochs else ()
        for name, loader in _of_type(self._found, DataLoader).items():
            if name not in self._stateful and not any(loader is part for part in own):
                self._loaders.add(loader, name)
        self._counters = PassCounters(self._found)
        self._movers: dict[int, tuple[object, weakref.ref[Any]]] = {}
        """The iterators that marked loops have read, each with the first such loop."""
        self._pull_forward: Callable[[dict[str, Any]], None] | None = None
        self._for_graphs = {
            name
            for _, name, value in (self._variables() if has_captured_graph() else ())
            if tensors_in({name: value})
        }
        """The variables that a CUDA graph may read and write, although the script's code never does again."""
        self.variables = Variables(
            self._roots,
            self._apart,
            self._ignores,
            is_replayed=self._is_replayed,
            is_plain=policy.is_plain,
            can_restore=self._readers.can_restore if self._readers else lambda value: False,
        )
        self.variables.has_marked_loops = bool(self._readers)
        batches.watch_iterators()

    def add(self, objects: Mapping[str, Any]) -> bool:
        """Include the objects that an inner loop names, and return whether any of them is new."""
        known = {id(value) for value in (*self._objects.values(), *self._found.values())}
        new = {name: value for name, value in _flattened(objects).items() if id(value) not in known}
        self._objects |= new
        if new and not self.variables.is_training:
            self._found |= discovery.find(new, {})
            self._sort()
        return bool(new)

    def inventory(self) -> Inventory:
        """Return what has been found so far."""
        models, optimizers = [*self.modules.values()], [*self.optimizers.values()]
        return Inventory(models, optimizers, own={"script": self}, names=[*self.modules])

    def note_use(self) -> None:
        """Make the next restoration undo what this process's steps have done."""
        self.variables.note_use()

    def summary(self) -> str:
        """Return what snapshots contain, for the log."""
        names = [*outermost(self.modules), *self.optimizers, *self._stateful]
        listed = [f"'{name}'" for name in names[:MAX_LISTED]]
        listed += [f"{len(names) - MAX_LISTED} more objects"] * (len(names) > MAX_LISTED)
        return ", ".join([*listed, "the random generators and the script's variables"])

    def computed_tensors(self) -> list[torch.Tensor]:
        """Return the tensors in the script's own variables that are part of an autograd graph."""
        tensors = (value for *_, value in self._variables() if isinstance(value, torch.Tensor))
        return [tensor for tensor in tensors if tensor.grad_fn is not None]

    @contextmanager
    def loading(self, pull_forward: Callable[[dict[str, Any]], None]) -> Iterator[None]:
        """Let ``load_state_dict`` call ``pull_forward`` with the saved variables, before it restores them."""
        self._pull_forward = pull_forward
        try:
            yield
        finally:
            self._pull_forward = None

    def state_dict(self) -> dict[str, Any]:
        log.at_risk("hooks", self.hooks.change())
        self.variables.scan(is_thorough=True)
        readers = self._readers
        held = readers.held(self.variables) if readers else {}
        return {
            "held": {
                path: readers.saved(value, self.variables)
                for path, value in held.items()
                if readers
            },
            "stateful": {
                name: scalers.state_of(stateful) for name, stateful in self._stateful.items()
            },
            "replaced": self._originals.replaced(self._stateful),
            "iterators": self._iterators(held.values()),
            "epochs": self._epochs and self._epochs.state_dict(),
            "loaders": self._loaders.state_dict(self._readers.trackers() if self._readers else ()),
            "counters": self._counters.state_dict(),
            "variables": self.variables.state_dict(),
        }

    def load_state_dict(self, saved: dict[str, Any]) -> None:
        if self._pull_forward is not None:
            self._pull_forward(saved["variables"])
        if self._pull_forward is None or saved.get("held"):
            self.variables.load_what_fits(saved["variables"])  # fetching batches may read them
        with self._originals.kept(lambda: self._stateful, saved["replaced"]):
            for name, stateful in self._stateful.items():
                if name in saved["stateful"] or edit.current is None:
                    stateful.load_state_dict(saved["stateful"][name])
                if edit.current is not None:
                    edit.current.overridden.add((name,))
        roots = self._scopes()
        for loader, places in saved["iterators"].items():
            iterator = iter(self._stateful[loader])
            for root, name in places:
                members.assign(roots[root], name, iterator)
        with batches.own_reads():
            self._loaders.load_state_dict(saved["loaders"])
        if self._epochs is not None:
            self._epochs.load_state_dict(saved["epochs"])
        self._counters.load_state_dict(saved["counters"])
        readers, lost = self._readers, saved.get("held", {})
        held = {
            path: readers.restored(path, lost[path], self.variables) for path in lost if readers
        }
        with self.variables.holding(held):
            self.variables.load_state_dict(saved["variables"])

    def _sort(self) -> None:
        self.modules = _of_type(self._found, nn.Module)
        self.optimizers = _of_type(self._found, Optimizer)
        self.hooks.watch(self.modules, self.optimizers)
        self._engines = shards.engines_among([*self.modules.values()])
        self._stateful = {
            name: value
            for name, value in self._objects.items()
            if has_state_dict(value) and not isinstance(value, nn.Module | Optimizer)
            if not any(engine.owns(value) for engine in self._engines)
        }
        self._originals = Originals(self._stateful)
        for name, scheduler in _of_type(self._stateful, LRScheduler).items():
            if not schedules.note(("__main__", name), scheduler):
                settings.note(("__main__", name), vars(scheduler))

    def _is_replayed(self, value: object) -> bool:
        """Return whether a restart brings an iterator to its position. It cannot if an earlier loop has read it too."""
        if type(value) is GeneratorType and value.gi_running:  # the loop itself is in it
            return True
        if self._readers is None or (loop := self._readers.mover_of(value)) is None:
            return False
        if issubclass(type(value), Proxy):  # a pass over a loader can go to any position
            return True
        if id(value) not in self._movers:
            # Not all iterators have weak references. Forget those that only this table holds.
            self._movers = {
                key: pair for key, pair in self._movers.items() if sys.getrefcount(pair[0]) > 2
            }
        return self._movers.setdefault(id(value), (value, weakref.ref(loop)))[1]() is loop

    def _iterators(self, held: Iterable[object]) -> dict[str, list[tuple[str, str]]]:
        """Return the script variables that hold each stateful loader's iterator, by loader name.

        Any other iterator in the middle of an epoch is reported as a risk, unless it is among the ``held`` ones, whose
        positions the snapshot has, or the script will not read it again.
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
        dead = self._callers.dead_values(self._scopes().values()) if self._readers else ()
        known = {*map(id, held), *map(id, dead), *self._loaders.kept_iterators()}
        is_lost = any(
            loaders.get(id(iterator)) not in holders for iterator in batches.open_iterators(known)
        )
        entry = NoSnapshot.UNMARKED_ITERATOR if self._readers else NoSnapshot.UNNAMED_LOADER
        log.at_risk("iterators", entry() if is_lost else None)
        return holders

    def _variables(self) -> Iterator[tuple[str, str, object]]:
        """Yield (scope name, variable name, value) for the script's running functions and modules."""
        for root, scope in self._scopes().items():
            for name, value in members.members_of(scope).items():
                yield root, str(name), value

    def _scopes(self) -> dict[str, object]:
        """Return the variables of the running functions. A marked loop may be in one that began later than this object."""
        return self._callers.roots(script_frames() if self._readers else ())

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
        return passed | models | self._scopes()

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
        yield from (sys.__stdout__, sys.__stderr__)  # progress bars and loggers hold them

    def _ignores(self, owner: object, name: str) -> bool:
        """Return whether to skip a variable: one that is never read again or is made on demand, or a future of this process."""
        if name not in self._for_graphs and self._callers.is_dead(owner, name):
            return True
        if not issubclass(type(owner), dict):
            return policy.is_made_on_demand(owner, name)
        return issubclass(type(dict.get(cast(Any, owner), name)), concurrent.futures.Future)


def has_captured_graph() -> bool:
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

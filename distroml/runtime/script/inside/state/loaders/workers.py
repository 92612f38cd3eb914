"""Tracking inside the workers of a map-style loader, which return their RNG states with each batch."""

from __future__ import annotations

import functools
import pickle
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any, NamedTuple

from distroml.model.layout.obstacles import NotResumed
from distroml.runtime.script.inside.injected.hooks.table import MEMORY
from distroml.runtime.script.inside.state.loaders.batches import NotRepeatable
from distroml.runtime.script.inside.state.loaders.inputs import (
    Generators,
    WorkerVariables,
    roots_of,
)
from distroml.runtime.script.inside.state.loaders.values import Values, without_unused_generators
from distroml.runtime.training.state.values.variables.search import spelled
from distroml.runtime.training.torch_compat import MapFetcher

SEARCH_AFTER = (1, 16, 256)
"""The batch counts after which a loader worker searches for newly created random generators."""


class WorkerState(NamedTuple):
    """The state that restores the random generators of a lost loader worker."""

    generators: bytes = b""
    """The pickled indices and RNG states from the worker's last report, or empty if it used no generator."""
    unread: tuple[Any, ...] = ()
    """The indices of the batches that the worker loaded after that report, for passes that ended early."""


@dataclass(frozen=True)
class Task:
    """A request to a loader worker: load the batch at ``indices``, or restore ``state`` if it is set."""

    indices: Any = None
    state: WorkerState | None = None

    def __reduce__(self) -> tuple[Any, ...]:
        return _received, (self.indices, self.state)


class Loaded(NamedTuple):
    """A loader worker's response. It is a named tuple so that torch still pins the batch's memory."""

    batch: Any
    generators: bytes
    changed: str
    """The name of a variable that loading changes, such as a counter; empty if there is none."""


def _received(*fields: Any) -> Task:
    """Unpickle a task in a loader worker, and enable tracking in that process."""
    _patch_fetcher()
    return Task(*fields)


@functools.cache
def _patch_fetcher() -> None:
    worker: _Worker | None = None

    def fetch(plain: Callable[[Any, Any], Any], fetcher: Any, task: Any) -> Any:
        nonlocal worker
        if type(task) is not Task:
            return plain(fetcher, task)
        worker = worker or _Worker(roots_of(fetcher))
        load = functools.partial(plain, fetcher)
        return (
            worker.load(load, task.indices)
            if task.state is None
            else worker.restore(load, task.state)
        )

    MEMORY.steer(MapFetcher, "fetch", fetch)


class _Worker:
    """The tracking state inside one loader worker process, across all of its passes."""

    def __init__(self, roots: dict[str, object]) -> None:
        self._roots, self._generators = roots, Generators(roots)
        self._variables: WorkerVariables | None = None
        self._count, self._changed = 0, ""
        self._unused: Values = {}
        with self._observing():
            self._generators.search()
            self._unused = self._generators.read()

    @contextmanager
    def _observing(self) -> Iterator[None]:
        """Suppress errors from inspecting the script's objects, and make a replay load all batches instead."""
        try:
            yield
        except Exception:
            self._changed = "variables that cannot be read"

    def load(self, fetch: Callable[[Any], Any], indices: Any) -> Loaded:
        batch, generators = fetch(indices), b""
        self._count += 1
        with self._observing():
            if self._count in SEARCH_AFTER:
                self._generators.search()
            if self._variables is None:  # only now, since the first batch opens files and the like
                self._variables = WorkerVariables(self._roots)
            self._changed = self._changed or self._variables.first_change()
            if used := without_unused_generators(self._generators.read(), self._unused):
                generators = pickle.dumps((indices, used))
        return Loaded(batch, generators, self._changed)

    def restore(self, fetch: Callable[[Any], Any], state: WorkerState) -> Loaded:
        if state.generators:
            indices, used = pickle.loads(state.generators)
            self.load(fetch, indices)  # a worker's first batch may make or seed generators
            for path, generator_state in used.items():
                if not self._generators.assign(path, generator_state):
                    raise NotRepeatable(NotResumed.MISSING_GENERATOR(generator=spelled(path)))
        for indices in state.unread:
            self.load(fetch, indices)
        return Loaded(None, b"", "")

"""Makes tracing deterministic, and warns about Python side effects in traced code.

Values that Python computes during tracing become graph constants. A replacement worker traces at a different step and
in a different order, so a trace must depend on neither.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from typing import TypeVar

import numpy as np
import torch

from distroml.runtime.training.frameworks.arrays.kept import Kept, Place, changed
from distroml.runtime.training.state import guesses
from distroml.runtime.training.state.values.user_generators import GENERATORS

Result = TypeVar("Result")


class Traces:
    """Runs every trace with identically seeded global generators, and warns if it changes other state.

    Args:
        kept: finds the Python variables to compare before and after a trace.
        remedy: framework-specific advice to include in the warning.
    """

    def __init__(self, kept: Kept, seed: int, remedy: str) -> None:
        self._kept, self._seed, self._remedy = kept, seed, remedy

    def run(
        self,
        trace: Callable[[], Result],
        owners: Mapping[str, object],
        again: Callable[[], object] | None = None,
    ) -> Result:
        """Call ``trace``, then warn about and try to undo its Python side effects. Return its result.

        Args:
            owners: the objects, besides the adapter, whose variables are checked.
            again: repeats the trace without side effects, if ``trace`` itself cannot be called twice.

        Raises:
            DistroMLError: the next trace may produce a different graph, and the job is strict.
        """
        before = self._kept.places(owners)
        with _same_draws(self._seed):
            result = trace()
        after = self._kept.places(owners)
        paths = changed(before, after)
        spent = [path for path in paths if self._is_spent(before[path], after[path])]
        for path in spent:
            self._warn(before[path])
            before[path].restore(path)  # the next trace could not use a value of this graph
        if paths and not spent:
            # A second trace leaves a cache or a flag (``self.training = train``) unchanged, but advances a counter.
            with _same_draws(self._seed):
                (again or trace)()
            for path in changed(after, self._kept.places(owners)):
                self._warn(after[path])
                after[path].restore(path)
        return result

    def _is_spent(self, before: Place, after: Place) -> bool:
        """Return whether a generator was drawn from, or an array, such as a key, has become a value of the graph."""
        if isinstance(before.value, GENERATORS):
            return before.value is after.value
        return self._kept.is_array(before.value) and after.mark is None

    def _warn(self, place: Place) -> None:
        verb = "draws from" if isinstance(place.value, GENERATORS) else "changes"
        guesses.unsure(
            place.name.partition("[")[0],
            f"Traced code {verb} {place.name}, but Python runs only when a step is compiled.",
            "If the step uses that value, it is a constant, and may be another one after a recovery.",
            self._remedy,
        )


@contextmanager
def _same_draws(seed: int) -> Iterator[None]:
    of_python, of_numpy, of_torch = random.getstate(), np.random.get_state(), torch.get_rng_state()
    random.seed(f"{seed}/trace")
    np.random.seed(random.getrandbits(32))
    torch.default_generator.manual_seed(seed)
    try:
        yield
    finally:  # a callback of the graph may draw, and must not notice a trace
        random.setstate(of_python)
        np.random.set_state(of_numpy)
        torch.set_rng_state(of_torch)

"""Carries the seeding of an adapter's data into the worker processes of a ``DataLoader`` that are not forked.

With spawn or forkserver, the default from Python 3.14 on, such a process inherits nothing and imports the user's modules anew.
"""

from __future__ import annotations

from collections.abc import Sequence

from distroml.runtime.control.worker_side.console import say
from distroml.runtime.training import torch_compat
from distroml.runtime.training.state.values.seeding import key_unseeded_generators


def seed_loader_workers(module_generators: Sequence[str]) -> None:
    """Make the unseeded NumPy generators in all later loader workers follow the loader's seed.

    Args:
        module_generators: the names of the generators that the user's modules create on import. That is too early for a
            new process to seed them, so the first such process causes a warning.
    """
    torch_compat.set_loader_worker_loop(_WorkerLoop(module_generators))


class _WorkerLoop:
    """The target of a loader's processes. Only those that are not forked get it as a pickle."""

    def __init__(self, unreported: Sequence[str] = ()) -> None:
        self._unreported = unreported

    def __call__(self, *arguments: object, **named: object) -> None:
        key_unseeded_generators()
        torch_compat.loader_worker_loop(*arguments, **named)

    def __reduce__(self) -> tuple[object, ...]:
        if self._unreported:
            say(
                f"distroml: warning: A DataLoader's workers are not forked, so each creates {', '.join(self._unreported)} "
                "anew. If they draw from a generator without a seed, a recovery changes the result. Keep it in an attribute "
                'of the dataset, or pass multiprocessing_context="fork".'
            )
            self._unreported = ()
        return _WorkerLoop, ()

"""The attributes in which the loaders of Accelerate and Fabric count their passes, and from which they call ``set_epoch``."""

from __future__ import annotations

from collections.abc import Mapping

from distroml.runtime.training.state.values.variables.kinds import info_of

_COUNTERS = {
    "accelerate.DataLoaderAdapter": "iteration",
    "lightning._FabricDataLoader": "_num_iter_calls",
    "lightning_fabric._FabricDataLoader": "_num_iter_calls",
}


def counter_of(value: object) -> str:
    """Return the name of the counter if ``value`` is such a loader, and else an empty string."""
    names = [_COUNTERS[kind] for kind in info_of(type(value)).ancestors & _COUNTERS.keys()]
    return names[0] if names and names[0] in vars(value) else ""


class PassCounters:
    """The counters of all such loaders among some objects, as a stateful object."""

    def __init__(self, objects: Mapping[str, object]) -> None:
        self._loaders = {name: value for name, value in objects.items() if counter_of(value)}

    def state_dict(self) -> dict[str, int]:
        return {name: vars(loader)[counter_of(loader)] for name, loader in self._loaders.items()}

    def load_state_dict(self, counts: dict[str, int]) -> None:
        for name, loader in self._loaders.items():
            if name in counts:
                vars(loader)[counter_of(loader)] = counts[name]

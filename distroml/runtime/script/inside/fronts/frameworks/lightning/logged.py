"""Saving and restoring the values that ``self.log`` has accumulated.

Lightning creates a metric's accumulator on first use, and does not checkpoint it.
"""

from __future__ import annotations

import copy
from pkgutil import resolve_name
from typing import Any

from distroml.model.layout.obstacles import NotResumed
from distroml.runtime.script.inside import controller
from distroml.runtime.script.inside.probing import Need

_RESULT = "trainer.connectors.logger_connector.result"
_SUMS = (
    "value",
    "cumulated_batch_size",
    "has_reset",
    "_forward_cache",
    "_computed",
    "_update_count",
)


def needs(package: str) -> list[Need]:
    """Return the Lightning internals that a replacement process needs to rebuild the accumulators."""
    return [
        Need(f"{package}.{_RESULT}:_Sync", ("fn", "_should", "rank_zero_only", "_op")),
        Need(f"{package}.{_RESULT}:_ResultMetric.__init__", ("metadata", "is_tensor")),
        Need(f"{package}.{_RESULT}:_ResultMetric.update", names=("value", "cumulated_batch_size")),
    ]


class Logged:
    """The accumulated ``self.log`` results of one Trainer loop, as a stateful object."""

    def __init__(self, package: str, trainer: Any, loop: Any) -> None:
        self._result = resolve_name(f"{package}.{_RESULT}")
        self._trainer, self._results = trainer, loop._results

    def state_dict(self) -> dict[str, Any]:
        keepers = {key: self._described(keeper) for key, keeper in self._results.items()}
        return {"keepers": keepers, "loader": self._results.dataloader_idx}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self._results.clear()
        self._results.dataloader_idx = state["loader"]
        for key, (meta, sync, is_tensor, sums) in state["keepers"].items():
            meta.sync = self._result._Sync(fn=self._trainer.strategy.reduce, **sync)
            keeper = self._results[key] = self._result._ResultMetric(meta, is_tensor)
            if not is_tensor:
                sums["value"] = self._metric(meta)
            vars(keeper).update(sums)

    def _described(self, keeper: Any) -> tuple[Any, dict[str, Any], bool, dict[str, Any]]:
        meta, sync = copy.copy(keeper.meta), keeper.meta.sync
        meta._sync = None  # it refers to the strategy
        sums = {name: vars(keeper)[name] for name in _SUMS if name in vars(keeper)}
        if not keeper.is_tensor:
            sums.pop("value", None)  # a Metric, which is a part of the module
        for name, value in sums.items():
            if getattr(value, "requires_grad", False):
                sums[name] = value.detach()
        options = {"_should": sync.should, "rank_zero_only": sync.rank_zero_only, "_op": sync.op}
        return meta, options, keeper.is_tensor, sums

    def _metric(self, meta: Any) -> Any:
        try:
            return self._trainer.lightning_module.get_submodule(meta.metric_attribute)
        except AttributeError:
            controller.recovery.restart(NotResumed.FOREIGN_METRIC(name=meta.name))

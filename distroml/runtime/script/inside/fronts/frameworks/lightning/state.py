"""The rank-specific state of a Lightning ``fit``, other than weights and optimizers."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from distroml.runtime.script.inside.fronts.frameworks.lightning.coverage import is_a
from distroml.runtime.script.inside.fronts.frameworks.lightning.data import Data
from distroml.runtime.script.inside.fronts.frameworks.lightning.logged import Logged
from distroml.runtime.script.inside.fronts.frameworks.lightning.loggers import Folders, Tables
from distroml.runtime.script.inside.fronts.frameworks.lightning.sizing import Sizing
from distroml.runtime.script.inside.fronts.frameworks.shared.rank_state import RankState
from distroml.runtime.script.inside.state import resizes
from distroml.runtime.script.inside.state.capture.randomness import Randomness

_LEFT_OUT_OF = {
    # A host's monotonic clock.
    "_last_time_checked": "ModelCheckpoint",
    "_last_val_time": "Trainer",
    "_train_start_time": "Trainer",
    # Addresses, the number of a GPU, and a method that Lightning replaces during each step.
    "_metric_attributes": "LightningModule",
    "_device": "_DeviceDtypeModuleMixin",
    "forward": "LightningModule",
    "_warning_cache": "_Loop",
    # Data and Logged restore these.
    "_data_fetcher": "_Loop",
    "_combined_loader": "_Loop",
    "_combined_loader_states_to_load": "_Loop",
    "_results": "_Loop",
}
"""The attributes that are not transferred to a replacement process, each with the Lightning class that has it."""


class FitState(RankState):
    """The loaders, logged metrics and script variables of one rank of a Lightning ``fit``.

    Create it before a checkpoint is loaded, because a newcomer loads none.
    """

    def __init__(self, package: str, trainer: Any, sizing: Sizing, data: Data) -> None:
        self._trainer, self._sizing = trainer, sizing
        self.data, data.on_made = data, self._begin_with
        for module in (trainer.lightning_module, trainer.datamodule):
            getattr(module, "hparams", None)  # made when first read, such as in a save
        epoch_loop = trainer.fit_loop.epoch_loop
        self._parts: dict[str, Any] = {
            "training": Logged(package, trainer, epoch_loop),
            "validation": Logged(package, trainer, epoch_loop.val_loop),
            "precision": trainer.precision_plugin,
            "folders": Folders(trainer),
            "tables": Tables(trainer),
            **{
                f"timer {index}": callback
                for index, callback in enumerate(trainer.callbacks)
                if is_a(callback, "Timer")
            },
        }
        super().__init__(lambda: trainer.current_epoch, sizing.overrides)

    def note_use(self) -> None:
        super().note_use()
        self.data.is_used = True

    def state_dict(self) -> dict[str, Any]:
        parts = {name: part.state_dict() for name, part in self._parts.items()}
        return {"data": self.data.state_dict(), "variables": self._saved_variables(), **parts}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        with Randomness({}).preserved(), self._sizing.moving_counters():
            go_to = self.data.go_to if resizes.current is None else self._move
            stages = (self.data.make_loaders, state["data"]), (go_to, state["data"])
            self._load_variables(state["variables"], *stages)
        state = {"folders": {}, **state}  # states of 0.5.0 lack it
        for name, part in self._parts.items():
            part.load_state_dict(state[name])

    def _move(self, data: dict[str, Any]) -> None:
        self.data.move_to(data, self._sizing.taken, self._sizing.share)

    def _begin_with(self, root: str) -> None:
        with self.overrides.lifted():
            self._variables.begin_with(root)

    def _roots(self) -> dict[str, object]:
        trainer, epoch_loop = self._trainer, self._trainer.fit_loop.epoch_loop
        roots = {
            type(trainer.lightning_module).__name__: trainer.lightning_module,
            "datamodule": trainer.datamodule,
            **{
                f"{type(callback).__name__}[{index}]": callback
                for index, callback in enumerate(trainer.callbacks)
                if _has_state(callback)
            },
            "trainer": trainer,
            "schedulers": dict(enumerate(trainer.lr_scheduler_configs)),
            "logger_connector": trainer._logger_connector,
            "checkpoint_connector": trainer._checkpoint_connector,
            "fit_loop": trainer.fit_loop,
            "epoch_loop": epoch_loop,
            "automatic_optimization": epoch_loop.automatic_optimization,
            "manual_optimization": epoch_loop.manual_optimization,
            "val_loop": epoch_loop.val_loop,
            **{name: dict(enumerate(self.data.loaders(name))) for name in self.data.loops},
            **self._callers.roots(),
        }
        return {name: root for name, root in roots.items() if root is not None}

    def _ignores(self, owner: object, name: str) -> bool:
        return name in _LEFT_OUT_OF and is_a(owner, _LEFT_OUT_OF[name])

    def _apart(self) -> Iterator[object]:
        trainer = self._trainer
        yield from trainer.lightning_module.parameters()
        yield from trainer.lightning_module.buffers()
        yield from trainer.optimizers
        yield from trainer.strategy._lightning_optimizers
        yield from trainer.loggers
        yield trainer.precision_plugin
        yield from (trainer.validate_loop, trainer.test_loop, trainer.predict_loop)
        yield from (callback for callback in trainer.callbacks if not _has_state(callback))


def _has_state(callback: object) -> bool:
    """Return whether a callback's attributes are restored after a failure.

    Those of progress bars, timers and throughput monitors are not.
    """
    return not any(is_a(callback, name) for name in ("ProgressBar", "Timer", "ThroughputMonitor"))

"""Checks for Lightning features that recovery in place does not support."""

from __future__ import annotations

from typing import Any

from distroml.model.layout.obstacles import Obstacle, Unsupported
from distroml.runtime.script.inside.fronts.frameworks.shared.callbacks import why_unknown
from distroml.runtime.script.inside.state.loaders.tracking import why_not_trackable

_SHARDED = ("FSDPStrategy", "ModelParallelStrategy", "DeepSpeedStrategy")
_TUNERS = frozenset(("BatchSizeFinder", "LearningRateFinder"))
_KNOWN_CALLBACKS = (
    *("callbacks.callback", "callbacks.checkpoint", "callbacks.model_checkpoint", "cli"),
    *("callbacks.early_stopping", "callbacks.lr_monitor", "callbacks.timer", "callbacks.progress"),
    *("callbacks.model_summary", "callbacks.rich_model_summary", "callbacks.device_stats_monitor"),
    *("callbacks.gradient_accumulation_scheduler", "callbacks.on_exception_checkpoint"),
    *("loggers.logger", "loggers.csv_logs", "loggers.tensorboard"),
    *("profilers.profiler", "profilers.base", "profilers.simple"),
)
"""The modules of Lightning whose classes can go back to an earlier step."""


def why_not_trainer(trainer: Any) -> Obstacle | None:
    """Return why recovery in place does not support the trainer's configuration, or None.

    This can be called before the process group exists.
    """
    strategy = trainer.strategy
    is_alone = trainer.world_size == 1 and is_a(strategy, "SingleDeviceStrategy")
    if not (is_alone or is_a(strategy, "DDPStrategy") or sharding_of(trainer)):
        return Unsupported.STRATEGY(strategy=type(strategy).__name__)
    if is_a(strategy, "DDPStrategy") and strategy._start_method != "popen":
        return Unsupported.SPAWNING_STRATEGY(method=strategy._start_method)
    if getattr(trainer, "_val_check_time_interval", None) is not None:  # since 2.6
        return Unsupported.TIMED_VALIDATION()
    for callback in trainer.callbacks:
        if any(is_a(callback, name) for name in _TUNERS):
            return Unsupported.TUNER(callback=type(callback).__name__)
    return None


def why_not_back(trainer: Any) -> Obstacle | None:
    """Return why a sharded ``fit`` could not go back to an earlier step in its process, or None."""
    packages = ("lightning.pytorch", "lightning.fabric", "pytorch_lightning", "lightning_fabric")
    known = (f"{package}.{module}." for package in packages for module in _KNOWN_CALLBACKS)
    return why_unknown((*trainer.callbacks, *trainer.loggers, trainer.profiler), (*known,))


def sharding_of(trainer: Any) -> str | None:
    """Return the name of the trainer's strategy if it shards the model, or None."""
    return next((name for name in _SHARDED if is_a(trainer.strategy, name)), None)


def why_not_data(fetcher: Any) -> Obstacle | None:
    """Return why recovery in place does not support the training loaders, or None. They must already exist."""
    combined = fetcher.combined_loader
    if is_a(fetcher, "_DataLoaderIterDataFetcher"):
        return Unsupported.DATALOADER_ITER()
    for loader in combined.flattened:
        if obstacle := why_not_trackable(loader):
            return obstacle
    if combined._mode != "min_size" and len(combined.flattened) > 1:
        lengths = {length_of(loader) for loader in combined.flattened}
        if len(lengths) > 1 or None in lengths:
            return Unsupported.UNEVEN_LOADERS(mode=combined._mode)
    return None


def length_of(loader: Any) -> int | None:
    """Return the number of batches of ``loader``, or None for a stream of unknown length."""
    try:
        return len(loader)
    except (TypeError, NotImplementedError):
        return None


def is_a(obj: object, class_name: str) -> bool:
    """Check ``isinstance`` by class name, which works for both Lightning packages."""
    return any(base.__name__ == class_name for base in type(obj).__mro__)

"""Checks for Lightning features that recovery in place does not support."""

from __future__ import annotations

from typing import Any

from distroml.runtime.script.inside.state.loaders.tracking import why_not_trackable

_SHARDED = ("FSDPStrategy", "ModelParallelStrategy", "DeepSpeedStrategy")
_TUNERS = frozenset(("BatchSizeFinder", "LearningRateFinder"))


def why_not_trainer(trainer: Any) -> str | None:
    """Return why recovery in place does not support the trainer's configuration, or None.

    This can be called before the process group exists.
    """
    strategy = trainer.strategy
    is_alone = trainer.world_size == 1 and is_a(strategy, "SingleDeviceStrategy")
    if not (is_alone or is_a(strategy, "DDPStrategy") or sharding_of(trainer)):
        return f"its strategy is {type(strategy).__name__}; use ddp, fsdp or deepspeed"
    if is_a(strategy, "DDPStrategy") and strategy._start_method != "popen":
        return f"its strategy starts processes by {strategy._start_method}; use ddp"
    if getattr(trainer, "_val_check_time_interval", None) is not None:  # since 2.6
        return "its val_check_interval is a time, so a step cannot be repeated"
    for callback in trainer.callbacks:
        if any(is_a(callback, name) for name in _TUNERS):
            return f"its {type(callback).__name__} trains before the training"
    return None


def sharding_of(trainer: Any) -> str | None:
    """Return the name of the trainer's strategy if it shards the model, or None."""
    return next((name for name in _SHARDED if is_a(trainer.strategy, name)), None)


def why_not_data(fetcher: Any) -> str | None:
    """Return why recovery in place does not support the training loaders, or None. They must already exist."""
    combined = fetcher.combined_loader
    if is_a(fetcher, "_DataLoaderIterDataFetcher"):
        return "its training_step fetches batches itself (dataloader_iter)"
    for loader in combined.flattened:
        if reason := why_not_trackable(loader):
            return reason
    if combined._mode != "min_size" and len(combined.flattened) > 1:
        lengths = {length_of(loader) for loader in combined.flattened}
        if len(lengths) > 1 or None in lengths:
            return f"it combines loaders of different lengths ({combined._mode}); use the mode min_size"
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

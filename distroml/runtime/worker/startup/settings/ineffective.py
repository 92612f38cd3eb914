"""Finds specification fields that have no effect. They only cause a warning, because such jobs have always run."""

from __future__ import annotations

import re
from collections.abc import Iterator
from operator import attrgetter
from typing import Final

from distroml.common import step_ranges
from distroml.common.step_ranges import Ranges
from distroml.runtime.training.adapter.base import FrameworkAdapter, overrides
from distroml.runtime.training.adapter.builtin.adapter import BuiltinAdapter
from distroml.runtime.training.frameworks.arrays.bridge import Bridge
from distroml.runtime.worker.startup.settings.record import Settings
from distroml.runtime.worker.startup.settings.user_source import may_mention
from distroml.spec import JobSpec
from distroml.spec.checks import DATASET_OPTIONS, REGISTERED
from distroml.spec.health import given_skips

_DEFAULTS: Final = JobSpec()
_TRAINER_EPOCHS: Final = 3
_WHEN_SAVING: Final = (
    "every_n_steps",
    "keep_last",
    "keep_every_n_steps",
    "keep_best",
    "export_best",
)
_OF_OPTIMIZER: Final = ("optimizer", "lr", "weight_decay", "momentum")

Finding = tuple[str, str]
"""The path of a field, and the reason why it would have no effect."""


def warnings_for(
    spec: JobSpec, adapter: FrameworkAdapter, settings: Settings, total_steps: int | None
) -> Iterator[str]:
    """Yield a warning for each non-default field of ``spec`` that appears to have no effect."""
    user = adapter.user if isinstance(adapter, Bridge) else adapter
    reasons = dict(_overruled(spec, adapter, total_steps))
    if spec.entrypoint is not None:
        reasons |= _left_to_the_adapter(spec, user, settings)
    for path, reason in reasons.items():
        is_option = path.startswith(("model_options.", "dataset_options.", "huggingface."))
        is_set = is_option or attrgetter(path)(spec) != attrgetter(path)(_DEFAULTS)
        if is_set and not may_mention(user, _reading(path, is_option=is_option)):
            verb = "has" if spec.entrypoint is None else "seems to have"
            yield f"distroml: warning: {path} {verb} no effect: {reason}."


def why_nothing_is_trained(spec: JobSpec, first_step: int, last_step: int, skips: Ranges) -> str:
    """Return why a job trained no step between ``first_step`` and ``last_step``, or '' if it trained any."""
    skipped = step_ranges.after(step_ranges.until(skips, last_step), first_step)
    if last_step - first_step > step_ranges.count(skipped):
        return ""
    if skipped:
        return "trained no step: all of its steps were skipped; see health.skip_steps"
    epochs = "huggingface.args.num_train_epochs" if spec.huggingface else "hyperparameters.epochs"
    return (
        f"trained no step: {'steps' if spec.steps else epochs} counts from the start of the run, and the checkpoint of "
        f"init_from has reached that with its {first_step} steps. Raise it, or start a new stage with init_from.weights_only"
    )


def _overruled(
    spec: JobSpec, adapter: FrameworkAdapter, total_steps: int | None
) -> Iterator[Finding]:
    """Yield the fields that the runtime does not use because of others."""
    knobs, saving = spec.hyperparameters, spec.checkpointing
    if knobs.optimizer != "sgd":
        yield "hyperparameters.momentum", f"it is for sgd, and the optimizer is {knobs.optimizer}"
    if spec.steps is not None and spec.huggingface and spec.huggingface.args.num_train_epochs:
        yield "huggingface.args.num_train_epochs", "max_steps decides when the job ends"
    elif spec.steps is not None and not (spec.huggingface and knobs.epochs == _TRAINER_EPOCHS):
        yield "hyperparameters.epochs", "steps decides when the job ends"
    for name in () if saving.enabled else _WHEN_SAVING:
        yield f"checkpointing.{name}", "checkpointing.enabled is false"
    for name in () if saving.best_count else ("best_metric", "best_is"):
        yield f"checkpointing.{name}", "neither checkpointing.keep_best nor export_best is set"
    if not spec.compression.enabled:
        yield "compression.method", "compression.enabled is false"
    if spec.backend != "nccl":
        yield (
            "resources.deterministic_kernels",
            "the job has no GPUs; it only turns recomputation off",
        )
    if total_steps is not None and not step_ranges.until(given_skips(spec), total_steps):
        yield "health.skip_steps", f"the job ends at step {total_steps}"
    if adapter.holdout is None and not _is_users(adapter, "evaluate"):
        yield "evaluate_every_n_steps", "the job has no held-out data"


def _left_to_the_adapter(spec: JobSpec, user: object, settings: Settings) -> Iterator[Finding]:
    """Yield the fields that only the user's code could read."""
    unread = f"entrypoint '{spec.entrypoint}' does not read it"
    if spec.framework == "tensorflow" or _is_users(user, "build_optimizer"):
        for name in _OF_OPTIMIZER:
            if not _has_option(settings, name, getattr(spec.hyperparameters, name)):
                yield f"hyperparameters.{name}", f"{unread}, and makes its own optimizer"
    if isinstance(user, FrameworkAdapter) and overrides(type(user), "build_dataloader"):
        yield "hyperparameters.batch_size", f"{unread}, and makes its own batches"
    if isinstance(user, BuiltinAdapter):
        return
    yield "model", unread
    if _is_users(user, "build_dataset") or _is_users(user, "build_dataloader"):
        yield "dataset", f"{unread}, and has its own data"
    for name in spec.model_options:
        yield f"model_options.{name}", unread
    for name in spec.dataset_options:
        if name not in DATASET_OPTIONS[REGISTERED]:
            yield f"dataset_options.{name}", unread


def _is_users(adapter: object, method: str) -> bool:
    module = getattr(getattr(adapter, method, None), "__module__", None)
    return hasattr(adapter, method) and not str(module).startswith("distroml.")


def _has_option(settings: Settings, name: str, value: object) -> bool:
    """Return whether some optimizer has this value of a field of ``hyperparameters``, by whichever way."""
    optimizers = settings.optimizers.values()
    groups = [group for optimizer in optimizers for group in optimizer.groups]
    if name == "optimizer":
        is_adamw = value == "adamw" and any(group.get("decoupled_weight_decay") for group in groups)
        return is_adamw or any(optimizer.kind.lower() == value for optimizer in optimizers)
    return any(value in (group.get(name), group.get(f"initial_{name}")) for group in groups)


def _reading(path: str, *, is_option: bool) -> str:
    """Return a pattern for code that may read a field: it names the field, or uses the section as a whole."""
    section, _, name = path.partition(".")
    if is_option:
        return rf"""["']{re.escape(name)}["']|\b{section}\b(?!(\[|\.get\()["'])"""
    if name:
        return rf"(?<!state)(?<!self)\.{name}\b|\.{section}[,)]"
    return rf"spec\.{path}\b|\b{path}\(\)|distroml\.{path}\b"

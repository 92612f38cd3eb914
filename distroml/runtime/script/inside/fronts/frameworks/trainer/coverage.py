"""Checks for Hugging Face Trainer features that recovery in place does not support."""

from __future__ import annotations

import inspect
from collections.abc import Mapping
from typing import Any

from torch import nn
from torch.nn.parallel import DistributedDataParallel

from distroml.model.layout.obstacles import NotResized, NotWarm, Obstacle, Unsupported
from distroml.runtime.script.inside.fronts.frameworks.shared.callbacks import why_unknown
from distroml.runtime.script.inside.state.loaders.prepared import why_not_resumable
from distroml.runtime.training.state.values.variables.user_code import is_user_code

LOOP = (
    "_inner_training_loop",
    "_init_training_state",
    "_prepare_for_training",
    "_run_epoch",
    "_finalize_training",
    "get_batch_samples",
    "get_resumed_dataloader",
)
"""The methods that make up the loop, in the releases that have them. Resuming relies on their behavior."""
_FORWARDING = (
    ("llamafactory.train.dpo.trainer", "get_batch_samples"),
    ("llamafactory.train.kto.trainer", "get_batch_samples"),
)
"""Overrides, by module and name, that only call the Trainer's own method."""
_KNOWN_OPTIMIZERS = ("torch.optim.", "transformers.optimization", "deepspeed.")
_COVERED_GENERATING = ("trl.trainer.grpo_trainer", "trl.trainer.rloo_trainer")
_ENGINES = ("use_vllm", "use_transformers_paged", "use_transformers_continuous_batching")
"""Options that leave generation to an engine with a state and a schedule of its own."""
_ROLLOUTS = ("rollout_func", "environment_factories", "environments", "tools")
"""Attributes through which generation acts on things outside of the process."""
_KNOWN_CALLBACKS = (
    "transformers.trainer_callback.",
    "transformers.integrations.integration_utils.TensorBoardCallback",
    "transformers.integrations.integration_utils.WandbCallback",
    "trl.trainer.callbacks.RichProgressCallback",
    "sentence_transformers.",
)


def why_not_arguments(args: Any) -> Obstacle | None:
    """Return why recovery in place does not support the training arguments, or None.

    This can be called before the process group exists.
    """
    if getattr(args, "auto_find_batch_size", None):
        return Unsupported.AUTO_BATCH_SIZE()
    return (
        Unsupported.CACHED_REFERENCE() if getattr(args, "precompute_ref_log_probs", None) else None
    )


def why_not_trainer(trainer: Any, loop: Mapping[str, object], trial: object) -> Obstacle | None:
    """Return why recovery in place does not support the trainer, or None. This runs when ``train`` is called.

    Args:
        loop: the Trainer's own loop methods by name, which a subclass must not override.
        trial: the hyperparameter search trial passed to ``train``, if any.
    """
    if obstacle := _why_not_generating(trainer):
        return obstacle
    for name, method in loop.items():
        own = inspect.getattr_static(trainer, name)
        if own is not method and (getattr(own, "__module__", ""), name) not in _FORWARDING:
            return Unsupported.OWN_LOOP_METHOD(trainer=type(trainer).__name__, method=name)
    if trial is not None:
        return Unsupported.HYPERPARAMETER_SEARCH()
    return why_not_arguments(trainer.args)


def _why_not_generating(trainer: Any) -> Obstacle | None:
    """Return why a TRL trainer that generates text is unsupported, or None.

    A newcomer must regenerate the lost rank's completions, which works if they depend only on the weights and torch's
    RNGs. Completions stored for later steps are attributes of the trainer, and are transferred like any other.
    """
    if (kind := _generating_class(trainer)) is None:
        return None
    name = kind.__name__
    if kind.__module__ not in _COVERED_GENERATING:
        return Unsupported.GENERATES_TEXT(trainer=name)
    used = [option for option in _ENGINES if getattr(trainer.args, option, None)]
    used += [attribute for attribute in _ROLLOUTS if getattr(trainer, attribute, None)]
    if feature := used[0] if used else sharding_of(trainer):
        return Unsupported.GENERATES_ELSEWHERE(trainer=name, feature=feature)
    return None


def _generating_class(trainer: Any) -> type | None:
    """Return the trainer's nearest class of TRL, if that generates text."""
    of_trl = (cls for cls in type(trainer).__mro__ if cls.__module__.startswith("trl."))
    # Those that generate have this option.
    return next(of_trl, None) if hasattr(trainer.args, "use_vllm") else None


def why_not_resized(trainer: Any) -> Obstacle | None:
    """Return why the trainer cannot go on with another number of ranks, or None.

    One that generates text keeps each rank's completions for later steps, and counts its place in them by batches.
    """
    kind = _generating_class(trainer)
    return None if kind is None else NotResized.FRONT_CANNOT_RESIZE(front=kind.__name__)


def why_not_wrapped(model: nn.Module) -> Obstacle | None:
    """Return an obstacle if the model is not wrapped in DDP, or None.

    Accelerate treats a model that has been evaluated as already prepared, and then silently omits DDP.
    """
    if any(isinstance(module, DistributedDataParallel) for module in model.modules()):
        return None
    return Unsupported.NOT_IN_DDP()


def why_not_prepared(optimizer: Any, loader: Any) -> Obstacle | None:
    """Return why recovery in place does not support the prepared optimizer or loader, or None."""
    if obstacle := why_not_resumable(loader):
        return obstacle
    if not hasattr(loader, "base_dataloader"):
        return Unsupported.LOADER_NOT_PREPARED()
    # Optimizers of other libraries may have state beside their state_dict, or work in hooks.
    kind = type(getattr(optimizer, "optimizer", optimizer))
    if not (kind.__module__.startswith(_KNOWN_OPTIMIZERS) or is_user_code(kind.__module__)):
        return Unsupported.UNKNOWN_OPTIMIZER(
            optimizer=kind.__name__, package=kind.__module__.partition(".")[0]
        )
    return None


def why_not_back(trainer: Any) -> Obstacle | None:
    """Return why a sharded trainer could not go back to an earlier step in its process, or None."""
    if getattr(trainer.args, "push_to_hub", False):
        return NotWarm.ROLLS_BACK(cause="it uploads its checkpoints to the hub")
    return why_unknown(trainer.callback_handler.callbacks, _KNOWN_CALLBACKS)


def sharding_of(trainer: Any) -> str | None:
    """Return the name of the technique that shards the trainer's model, or None.

    Sharding can also be enabled by Accelerate's environment variables, or by the model itself.
    """
    if trainer.is_fsdp_enabled or trainer.is_deepspeed_enabled:
        return "FSDP" if trainer.is_fsdp_enabled else "DeepSpeed"
    # A release that is missing one of these attributes cannot split a model in that way.
    sizes = [getattr(trainer, f"get_{way}_size", lambda: 1)() for way in ("tp", "cp", "sp")]
    flags = ("is_model_parallel", "is_tp_enabled", "is_distributed_loading_by_transformers")
    if max(sizes) > 1 or any(getattr(trainer, flag, False) for flag in flags):
        return "a model that is split over devices"
    return None

"""Errors and warnings about unsupported behavior of a model or its ``train_step``."""

from __future__ import annotations

from torch import Tensor, nn

from distroml.errors import DistroMLError
from distroml.runtime.control.worker_side.console import say
from distroml.runtime.training.state import guesses
from distroml.runtime.training.state.modules.as_built import added
from distroml.runtime.training.state.train_state import TrainState
from distroml.runtime.training.step.notes import CALLED, SKIPPED, StepTotals


def check_loss(loss: Tensor) -> None:
    """Raise ``DistroMLError`` unless ``loss`` has exactly one element."""
    if loss.numel() != 1:
        raise DistroMLError(
            f"dist.backward needs one number, the mean loss, and was given a tensor of shape {list(loss.shape)}."
        )


def warn_of_additions(state: TrainState) -> None:
    """Warn about tensors added after ``build_model``, which a replacement worker could not restore."""
    names = added(state.model, state.built.model) if state.built is not None else []
    if names:
        say(
            f"The model has tensors since step {state.step} that build_model did not make: {', '.join(names[:5])}. If a worker is "
            "lost, the job will fail: another one could not have them. Make them in build_model, frozen until they are needed."
        )


def warn_of_sync_batch_norm(model: nn.Module) -> None:
    """Warn of SyncBatchNorm, which silently acts as a plain BatchNorm without torch's default process group."""
    if any(isinstance(module, nn.SyncBatchNorm) for module in model.modules()):
        guesses.unsure(
            "SyncBatchNorm",
            "The model has a SyncBatchNorm, which needs torch's process group to normalize over all workers' samples.",
            "It acts as a BatchNorm: each worker normalizes its own.",
            "Use BatchNorm, or GroupNorm where the result must not depend on how batches are split.",
        )


def warn_of_changes_in_each_part() -> None:
    """Warn that a change to parameters before ``dist.backward``, such as a momentum encoder's, may happen several times in a step."""
    guesses.unsure(
        "parameters that change in each part",
        "train_step changes parameters before dist.backward, and may run several times in a step.",
        "They change each time, as under DDP, so the result depends on hyperparameters.accumulate and on the number of ranks.",
        "To change them once, do so after optimizer.step().",
    )


def check_differing_parameters(*, can_copy: bool) -> None:
    """Warn of parameters that ``train_step`` has changed differently on the ranks, or refuse them if they cannot be copied."""
    problem = (
        "train_step changed parameters before dist.backward, differently on each worker. A forward pass may do that, such "
        "as one of nn.Embedding(max_norm=...) or a layer that initializes itself by its first batch."
    )
    advice = "Change parameters after dist.backward, or in build_model."
    if not can_copy:
        raise DistroMLError(f"{problem} {advice}")
    guesses.unsure(
        "parameters that differ", problem, "All workers take the first one's values.", advice
    )


def needs_one_part(does: str) -> DistroMLError:
    """Return the error for an action that requires ``train_step`` to run only once per step.

    ``does`` describes the action, as in "calls dist.backward several times".
    """
    return DistroMLError(
        f"train_step {does} in one step. That needs one part of the batch per worker, so leave out "
        "hyperparameters.accumulate and resources.min_workers; several losses can also be added up for one call.",
        needs_one_part=True,
    )


def check_ranks_agree(totals: StepTotals) -> None:
    """Raise ``DistroMLError`` if only some parts of the batch called ``dist.backward``."""
    if totals.flags & CALLED and totals.flags & SKIPPED:
        raise DistroMLError(
            "train_step called dist.backward for some parts of the batch and not for others. Call it for each of them; where a "
            "loss is not to count, give one that is zero, such as 0 * outputs.nan_to_num().sum()."
        )

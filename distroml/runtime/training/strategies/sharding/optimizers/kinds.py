"""Classifies optimizers by how much of a parameter they must see at once: an element, a row or all of it.

This is known for some classes, and users can declare it for others. Any other optimizer gets whole parameters wherever
possible, and ``data_flow`` checks each of its steps.
"""

from __future__ import annotations

from collections.abc import Mapping
from enum import StrEnum
from inspect import unwrap

from torch import Tensor, optim
from torch.optim import Optimizer

from distroml.errors import DistroMLError
from distroml.runtime.checkpoint.format.regions import Region
from distroml.runtime.training.state import arithmetic_flags, guesses
from distroml.runtime.training.state.values.stateful import parameters_of
from distroml.runtime.training.strategies.sharding.optimizers import trial

DECLARATION = "distroml_updates_by"
"""The attribute of an optimizer, or of its class, that holds a value of ``UpdatesBy``."""
ELEMENTWISE = (
    optim.ASGD, optim.Adadelta, optim.Adagrad, optim.Adam, optim.AdamW, optim.Adamax, optim.NAdam, optim.RAdam,
    optim.RMSprop, optim.Rprop, optim.SGD,
)  # fmt: skip
"""Torch's optimizers that are elementwise under all options, and store only tensors per parameter."""
BY_PARAMETER = tuple(
    filter(None, (optim.Adafactor, getattr(optim, "Muon", None), optim.SparseAdam))
)
"""Torch's optimizers that need whole parameters. Torch 2.8 has no Muon."""
BY_PARAMETER_ELSEWHERE = ("transformers.optimization.Adafactor",)


class UpdatesBy(StrEnum):
    """The extent of a parameter on which the update of one element depends."""

    ELEMENT = "element"
    ROW = "row"
    """The elements that have the same first index."""
    PARAMETER = "parameter"


def is_known(optimizer: Optimizer) -> bool:
    """Return whether ``optimizer`` is exactly one of torch's elementwise classes. A subclass may do anything."""
    return type(optimizer) in ELEMENTWISE


def takes_stand_ins(optimizer: Optimizer) -> bool:
    """Return whether the optimizer's parameters can simply be replaced by their parts, the cheapest way to shard it."""
    return (
        type(optimizer) in (*ELEMENTWISE, *BY_PARAMETER)
        or not arithmetic_flags.shards_custom_optimizers()
    )


def updates_by(optimizer: Optimizer) -> UpdatesBy | None:
    """Return the known or declared granularity of an optimizer's updates, or None if it is unknown.

    Raises:
        DistroMLError: the optimizer cannot be sharded at all, or its declaration is invalid.
    """
    kind = type(optimizer)
    if kind in ELEMENTWISE:
        return UpdatesBy.ELEMENT
    if kind in BY_PARAMETER:
        return UpdatesBy.PARAMETER
    if not arithmetic_flags.shards_custom_optimizers():
        by_element = trial.is_elementwise(optimizer, refusal)
        return UpdatesBy.ELEMENT if by_element else UpdatesBy.PARAMETER
    if isinstance(optimizer, optim.LBFGS):
        raise refusal(optimizer, "it searches along all parameters together")
    if f"{kind.__module__}.{kind.__qualname__}" in BY_PARAMETER_ELSEWHERE:
        return UpdatesBy.PARAMETER
    return _declared(optimizer)


def _declared(optimizer: Optimizer) -> UpdatesBy | None:
    """Return the optimizer's declared granularity, if any. A subclass that overrides ``step`` does not inherit it."""
    kind = type(optimizer)
    declaring = next((base for base in kind.__mro__ if DECLARATION in vars(base)), None)
    # Torch wraps the inherited ``step`` again in each class that has an instance.
    step = unwrap(kind.step)
    is_inherited = declaring is not None and unwrap(getattr(declaring, "step", step)) is step
    if DECLARATION not in vars(optimizer) and not is_inherited:
        return None
    value = getattr(optimizer, DECLARATION)
    if value not in list(UpdatesBy):
        raise DistroMLError(
            f"{DECLARATION} of the optimizer {type(optimizer).__name__} is {value!r}. Make it one of "
            f"{', '.join(repr(choice.value) for choice in UpdatesBy)}."
        )
    return UpdatesBy(value)


def needing_whole(optimizers: Mapping[str, Optimizer], named: Mapping[str, Tensor]) -> set[str]:
    """Return the names of the parameters that their optimizers can only update unsplit.

    Raises:
        DistroMLError: see ``updates_by``.
    """
    whole = [
        optimizer
        for optimizer in optimizers.values()
        if updates_by(optimizer) is UpdatesBy.PARAMETER
    ]
    return _names_in(whole, named)


def of_other_optimizers(
    optimizers: Mapping[str, Optimizer], named: Mapping[str, Tensor]
) -> set[str]:
    """Return the names of the parameters whose optimizers are not torch's elementwise ones."""
    return _names_in(
        [optimizer for optimizer in optimizers.values() if not is_known(optimizer)], named
    )


def sensitive_to_splitting(
    optimizers: Mapping[str, Optimizer], named: Mapping[str, Tensor]
) -> set[str]:
    """Return the names of the parameters whose updates might round differently if they were split."""
    by_sgd = _names_in(
        [optimizer for optimizer in optimizers.values() if type(optimizer) is optim.SGD], named
    )
    half = {name for name in by_sgd if named[name].element_size() == 2}  # for its fused kernel
    return half | of_other_optimizers(optimizers, named)


def _names_in(optimizers: list[Optimizer], named: Mapping[str, Tensor]) -> set[str]:
    held = {id(parameter) for optimizer in optimizers for parameter in parameters_of(optimizer)}
    return {name for name, parameter in named.items() if id(parameter) in held}


def check_region(optimizer: Optimizer, by: UpdatesBy | None, name: str, region: Region) -> None:
    """Raise ``DistroMLError`` if an optimizer of granularity ``by`` cannot update ``region`` on its own."""
    first = {UpdatesBy.PARAMETER: 0, UpdatesBy.ROW: 1}.get(by) if by else None
    if first is not None and region.sizes[first:] != region.shape[first:]:
        raise DistroMLError(
            f"The optimizer {type(optimizer).__name__} needs whole {by}s, and '{name}' is split into slices. Leave its layer "
            "out of tensor_plan, or give it to an elementwise optimizer such as AdamW."
        )


def warn_of(optimizer: object, sign: str) -> None:
    """Warn about optimizer behavior that would break sharding if it affects updates, but may only serve logging."""
    kind = type(optimizer).__name__
    guesses.unsure(
        f"the optimizer {kind}",
        f"The optimizer {kind} may need more than each worker has: {sign}.",
        "It is sharded all the same, so what it computes there covers only this worker's parameters.",
        _advice(kind, UpdatesBy.PARAMETER),
    )


def refusal(optimizer: object, reason: str, unless: UpdatesBy | None = None) -> DistroMLError:
    """Return the error for an optimizer that cannot be sharded.

    Args:
        unless: the declaration to suggest, which would allow sharding if it is true of the optimizer.
    """
    kind = type(optimizer).__name__
    return DistroMLError(
        f"The state of the optimizer {kind} cannot be sharded: {reason}. {_advice(kind, unless)}"
    )


def _advice(kind: str, unless: UpdatesBy | None) -> str:
    advice = "Use another optimizer, or distributed.strategy: data_parallel."
    if unless is UpdatesBy.PARAMETER:
        advice = (
            f"If the update of each parameter depends on that parameter alone, declare {DECLARATION} = 'parameter' in the "
            f"class {kind}. Else use distributed.strategy: data_parallel; to clip gradients, hyperparameters.clip_norm will do."
        )
    elif unless is not None:
        advice = (
            f"If the update of each element depends on that element alone, declare {DECLARATION} = 'element' in the class "
            f"{kind}; if on its row, 'row'. Else leave the layer out of tensor_plan, or use the strategy fsdp."
        )
    return advice

"""Partitions a model's parameters for ``zero``. Scripts use this too, without importing the adapters' training loop."""

from __future__ import annotations

from collections.abc import Collection

from torch import nn

from distroml.runtime.training.state.modules.module_names import parameters_by_name
from distroml.runtime.training.state.train_state import TrainState, optimizers_of
from distroml.runtime.training.strategies.sharding.cutting import Cut, balanced
from distroml.runtime.training.strategies.sharding.optimizers.kinds import sensitive_to_splitting
from distroml.runtime.training.strategies.sharding.pieces import saved_names


def cut_of(state: TrainState, pieces: int, whole: Collection[str]) -> Cut:
    """Distribute a model's parameters over ``pieces``, splitting one only if its updates stay bitwise identical."""
    named = parameters_by_name(state.model)
    sparse = sparse_parameters(state.model)
    unsplit = {name for name, parameter in named.items() if parameter in sparse}
    unsplit |= {*whole, *sensitive_to_splitting(optimizers_of(state), named)}
    return balanced({name: named[name] for name in saved_names(state.model)}, pieces, unsplit)


def sparse_parameters(model: nn.Module) -> set[nn.Parameter]:
    """Return the parameters of embeddings with sparse gradients."""
    tables = (
        module for module in model.modules() if isinstance(module, nn.Embedding | nn.EmbeddingBag)
    )
    return {parameter for table in tables if table.sparse for parameter in table.parameters()}

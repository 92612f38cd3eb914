"""The registry of a script's stateful objects, and checks for setups in which a failure would change the result."""

from __future__ import annotations

import warnings
from collections.abc import Mapping
from types import CodeType, FrameType
from typing import Any

import torch
from torch import nn
from torch.nn.parallel import DataParallel, DistributedDataParallel
from torch.nn.parameter import is_lazy
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler
from torch.utils.data import DataLoader

from distroml.errors import DistroMLError
from distroml.runtime.script.inside.elastic.batches import Batches
from distroml.runtime.script.inside.elastic.state import values
from distroml.runtime.training.state.values.stateful import has_state_dict, parameters_of
from distroml.runtime.training.state.values.user_generators import GENERATORS
from distroml.runtime.training.step.optimizer_watch import is_within_step

_PLACE_VARIABLES = frozenset({"RANK", "LOCAL_RANK", "WORLD_SIZE"})


class Registry:
    """The objects that a step may change, by name."""

    def __init__(self) -> None:
        self.modules: dict[str, nn.Module] = {}
        self.optimizers: dict[str, Optimizer] = {}
        """The optimizers. Like the modules they are identical on all ranks, whereas the other objects are per rank."""
        self.generators: dict[str, object] = {}
        self.others: dict[str, Any] = {}

    def add(self, thing: Any, name: str = "") -> None:
        """Register an object, or each member of a list, tuple or dict of objects that have a ``state_dict``.

        Raises:
            DistroMLError: the object is unsupported, or its name is taken.
        """
        known = self.modules | self.optimizers | self.generators | self.others
        if thing is None or any(thing is registered for registered in known.values()):
            return
        if name in known:
            raise DistroMLError(f"distroml.elastic: two objects are registered as '{name}'.")
        name = name or f"{type(thing).__name__}-{len(known)}"
        if members := _stateful_members(thing):
            for index, member in enumerate(members):
                self.add(member, f"{name}-{index}")
        elif isinstance(thing, nn.Module):
            _check_module(thing)
            self.modules[name] = thing
        elif isinstance(thing, Optimizer):
            self.optimizers[name] = thing
        elif isinstance(thing, GENERATORS):
            self.generators[name] = thing
        else:
            _check_other(thing, name)
            self.others[name] = thing

    def check_complete(self, variables: Mapping[str, object]) -> None:
        """Raise ``DistroMLError`` if the script's ``variables`` include an unregistered scheduler or scaler."""
        registered = list(self.others.values())
        # Schedulers may be inside of one that is registered, such as SequentialLR.
        scheduled = [getattr(obj, "optimizer", None) for obj in registered]
        for name, value in variables.items():
            if isinstance(value, LRScheduler):
                is_missing = (
                    value.optimizer in self.optimizers.values() and value.optimizer not in scheduled
                )
            else:
                is_scaler = isinstance(value, torch.amp.GradScaler) and value.is_enabled()
                is_missing = is_scaler and not any(value is other for other in registered)
            if is_missing:
                raise DistroMLError(
                    f"The {type(value).__name__} '{name}' is not registered, so a failure would put it out of step. Pass it "
                    f"too: distroml.elastic(model, optimizer, {name})."
                )

    def warn_of_loaders(self, variables: Mapping[str, object]) -> None:
        """Warn if the script has a ``DataLoader`` but never calls ``run.batches``.

        This is not an error, because a loader that is read completely within a step, as for evaluation, has no position
        to restore.
        """
        loaders = [name for name, value in variables.items() if isinstance(value, DataLoader)]
        if loaders and not any(isinstance(obj, Batches) for obj in self.others.values()):
            warnings.warn(
                f"The DataLoader '{loaders[0]}' would lose its place in a failure. If steps take their batches from it, "
                f"use batches = run.batches({loaders[0]}) and next(batches).",
                stacklevel=3,
            )

    def check_optimizer(self, optimizer: Optimizer, *_: object) -> None:
        """Raise ``DistroMLError`` if an unregistered optimizer trains a registered module.

        Torch calls this hook before any optimizer step.
        """
        if is_within_step():  # a sharded optimizer is stepping its internal copies
            return
        # A registered optimizer may wrap this one, as Lookahead and SAM do.
        if any(
            optimizer.param_groups is registered.param_groups
            for registered in self.optimizers.values()
        ):
            return
        trained = {
            parameter for module in self.modules.values() for parameter in module.parameters()
        }
        if not trained.isdisjoint(parameters_of(optimizer)):
            raise DistroMLError(
                f"An optimizer ({type(optimizer).__name__}) that is not registered trains the model. Make all of them "
                "before the loop and pass them: distroml.elastic(model, [first, second])."
            )


def check_no_process_group() -> None:
    """Raise ``DistroMLError`` if the script has called ``init_process_group``."""
    if torch.distributed.is_initialized():
        raise DistroMLError(
            "distroml.elastic replaces init_process_group, whose group cannot outlive a rank. Leave that call "
            "out, and use run.rank, run.world_size and run.mean."
        )


def reads_rank_variables(frame: FrameType | None) -> bool:
    """Return whether code on the call stack mentions ``RANK``, ``LOCAL_RANK`` or ``WORLD_SIZE``.

    Functions that are defined in that code are searched too.
    """
    codes = []
    while frame is not None:
        codes.append(frame.f_code)
        frame = frame.f_back
    while codes:
        constants = codes.pop().co_consts
        if any(
            isinstance(constant, str) and constant in _PLACE_VARIABLES for constant in constants
        ):
            return True
        codes += [constant for constant in constants if isinstance(constant, CodeType)]
    return False


def _stateful_members(obj: object) -> list[object]:
    """Return the members of a list, tuple or dict if all have a ``state_dict``, or else an empty list."""
    if not isinstance(obj, list | tuple | dict):
        return []
    members = list(obj.values() if isinstance(obj, dict) else obj)
    return members if all(map(has_state_dict, members)) else []


def _check_module(module: nn.Module) -> None:
    for submodule in module.modules():
        if isinstance(submodule, DistributedDataParallel | DataParallel):
            raise DistroMLError(
                f"distroml.elastic averages the gradients itself, in place of {type(submodule).__name__}. Give it the model "
                "without that wrapper."
            )
        if isinstance(submodule, nn.SyncBatchNorm):
            raise DistroMLError(
                "SyncBatchNorm needs torch's own process group, which distroml.elastic replaces. Use BatchNorm; its "
                "running statistics are averaged over the ranks."
            )
    if any(map(is_lazy, module.parameters())):
        raise DistroMLError(
            "The model has lazy layers whose size is not known yet. Call it with one batch before distroml.elastic."
        )


def _check_other(obj: object, name: str) -> None:
    if isinstance(obj, DataLoader):
        raise DistroMLError(
            "A DataLoader is registered by batches = run.batches(loader); take next(batches) in each step."
        )
    if not values.can_restore(obj):
        raise DistroMLError(
            f"distroml.elastic cannot restore '{name}' ({type(obj).__name__}) in place. Keep plain values in the dict "
            "run.values, and give other objects state_dict() and load_state_dict()."
        )
    values.encode(obj, name)

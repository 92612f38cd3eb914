"""What a script has registered, sorted by how it is kept; and what is refused because a failure would change the result."""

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
from distroml.runtime.script.elastic.batches import Batches
from distroml.runtime.script.elastic.snapshots import values
from distroml.runtime.training.state.changes.contents import has_state_dict
from distroml.runtime.training.state.user_generators import GENERATORS
from distroml.runtime.training.step.optimizer_watch import is_within_step, parameters_of

_PLACE_VARIABLES = frozenset({"RANK", "LOCAL_RANK", "WORLD_SIZE"})


class Registry:
    """The objects that a step may change, by name."""

    def __init__(self) -> None:
        self.modules: dict[str, nn.Module] = {}
        self.optimizers: dict[str, Optimizer] = {}
        """These two are equal on all ranks; what follows is each rank's own."""
        self.generators: dict[str, object] = {}
        self.others: dict[str, Any] = {}

    def add(self, thing: Any, name: str = "") -> None:
        """Take an object, or a list, tuple or dict of objects that have a ``state_dict``.

        Raises:
            DistroMLError: it cannot be kept.
        """
        known = self.modules | self.optimizers | self.generators | self.others
        if thing is None or any(thing is one for one in known.values()):
            return
        if name in known:
            raise DistroMLError(f"distroml.elastic: two objects are registered as '{name}'.")
        name = name or f"{type(thing).__name__}-{len(known)}"
        if several := _several(thing):
            for place, one in enumerate(several):
                self.add(one, f"{name}-{place}")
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
        """Check that the script's ``variables`` have no scheduler or scaler that is not registered.

        Raises:
            DistroMLError: names it.
        """
        kept = list(self.others.values())
        # Schedulers may be inside of one that is registered, such as SequentialLR.
        scheduled = [getattr(one, "optimizer", None) for one in kept]
        for name, one in variables.items():
            if isinstance(one, LRScheduler):
                lacks = one.optimizer in self.optimizers.values() and one.optimizer not in scheduled
            else:
                is_scaler = isinstance(one, torch.amp.GradScaler) and one.is_enabled()
                lacks = is_scaler and not any(one is other for other in kept)
            if lacks:
                raise DistroMLError(
                    f"The {type(one).__name__} '{name}' is not registered, so a failure would put it out of step. Pass it "
                    f"too: distroml.elastic(model, optimizer, {name})."
                )

    def warn_of_loaders(self, variables: Mapping[str, object]) -> None:
        """Not refused: a loader that is read whole within a step, as for an evaluation, has no
        position to keep."""
        loaders = [name for name, one in variables.items() if isinstance(one, DataLoader)]
        if loaders and not any(isinstance(one, Batches) for one in self.others.values()):
            warnings.warn(
                f"The DataLoader '{loaders[0]}' would lose its place in a failure. If steps take their batches from it, "
                f"use batches = run.batches({loaders[0]}) and next(batches).",
                stacklevel=3,
            )

    def check_optimizer(self, optimizer: Optimizer, *_: object) -> None:
        """Torch's hook before the step of any optimizer.

        Raises:
            DistroMLError: it trains a registered module, and its state is not kept.
        """
        if is_within_step():  # of a sharded one, which lets copies of itself step
            return
        # One that is registered may have this one inside, as Lookahead and SAM do.
        if any(optimizer.param_groups is one.param_groups for one in self.optimizers.values()):
            return
        trained = {one for module in self.modules.values() for one in module.parameters()}
        if not trained.isdisjoint(parameters_of(optimizer)):
            raise DistroMLError(
                f"An optimizer ({type(optimizer).__name__}) that is not registered trains the model. Make all of them "
                "before the loop and pass them: distroml.elastic(model, [first, second])."
            )


def check_no_process_group() -> None:
    """Raises ``DistroMLError`` where the script has called ``init_process_group``."""
    if torch.distributed.is_initialized():
        raise DistroMLError(
            "distroml.elastic replaces init_process_group, whose group cannot outlive a rank. Leave that call "
            "out, and use run.rank, run.world_size and run.mean."
        )


def reads_rank_variables(frame: FrameType | None) -> bool:
    """Whether the code that led to ``frame``, or a function defined in it, names ``RANK`` or its like."""
    codes = []
    while frame is not None:
        codes.append(frame.f_code)
        frame = frame.f_back
    while codes:
        constants = codes.pop().co_consts
        if any(isinstance(one, str) and one in _PLACE_VARIABLES for one in constants):
            return True
        codes += [one for one in constants if isinstance(one, CodeType)]
    return False


def _several(thing: object) -> list[object]:
    if not isinstance(thing, list | tuple | dict):
        return []
    inside = list(thing.values() if isinstance(thing, dict) else thing)
    return inside if all(map(has_state_dict, inside)) else []


def _check_module(module: nn.Module) -> None:
    for one in module.modules():
        if isinstance(one, DistributedDataParallel | DataParallel):
            raise DistroMLError(
                f"distroml.elastic averages the gradients itself, in place of {type(one).__name__}. Give it the model "
                "without that wrapper."
            )
        if isinstance(one, nn.SyncBatchNorm):
            raise DistroMLError(
                "SyncBatchNorm needs torch's own process group, which distroml.elastic replaces. Use BatchNorm; its "
                "running statistics are averaged over the ranks."
            )
    if any(map(is_lazy, module.parameters())):
        raise DistroMLError(
            "The model has lazy layers whose size is not known yet. Call it with one batch before distroml.elastic."
        )


def _check_other(thing: object, name: str) -> None:
    if isinstance(thing, DataLoader):
        raise DistroMLError(
            "A DataLoader is registered by batches = run.batches(loader); take next(batches) in each step."
        )
    if not values.can_restore(thing):
        raise DistroMLError(
            f"distroml.elastic cannot restore '{name}' ({type(thing).__name__}) in place. Keep plain values in the dict "
            "run.values, and give other objects state_dict() and load_state_dict()."
        )
    values.encode(thing, name)

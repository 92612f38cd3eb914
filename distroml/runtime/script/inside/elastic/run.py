"""The public API of ``distroml.elastic``."""

from __future__ import annotations

import logging
import os
import struct
import sys
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from numbers import Integral
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal, SupportsFloat, overload

import torch
from torch import Tensor, nn
from torch.optim import Optimizer
from torch.optim.optimizer import register_optimizer_step_pre_hook

from distroml.errors import DistroMLError
from distroml.runtime.control.relay_wire import ADDRESS_VARIABLE
from distroml.runtime.datasets.order.permutation import Schedule
from distroml.runtime.script.inside.elastic.batches import Batches, is_registered
from distroml.runtime.script.inside.elastic.loop_exits import may_leave_early
from distroml.runtime.script.inside.elastic.member import Member
from distroml.runtime.script.inside.elastic.options import as_spec, is_option
from distroml.runtime.script.inside.elastic.recovery.state import State
from distroml.runtime.script.inside.elastic.registry import (
    Registry,
    check_no_process_group,
    reads_rank_variables,
)
from distroml.runtime.script.inside.elastic.state.copying import CopyPolicy, choose_copies
from distroml.runtime.script.inside.elastic.state.saving import STATE_FILE, Saver
from distroml.runtime.script.inside.groups.worker_link import place_in_environment
from distroml.runtime.script.inside.injected.workdir.external import own_file
from distroml.runtime.script.inside.log import rank as this_rank
from distroml.runtime.training import torch_compat
from distroml.runtime.training.communication.device import CPU, vendor
from distroml.runtime.training.state.values.user_generators import GENERATORS
from distroml.runtime.training.torch_compat import Part
from distroml.spec import JobSpec

if TYPE_CHECKING:
    from distroml.runtime.script.inside.elastic.dataset_batches import DatasetBatches

_NUMBER = struct.Struct(">d")
_ONE_LOOP = (
    "A script has one loop over run.steps(): a worker that joins could not know what happened between two. Count the steps "
    "of all epochs in one, and tell them apart by the step."
)
_relays_used: set[str] = set()


def elastic(
    model: nn.Module | Sequence[nn.Module] | Mapping[str, nn.Module],
    optimizer: Optimizer | Sequence[Optimizer] | Mapping[str, Optimizer],
    *others: object,
    save_every: int | None = None,
    save_to: str | os.PathLike[str] | None = None,
    strategy: object = None,
    compression: object = None,
    reduction: object = None,
    copy_every: int | Literal["auto"] | None = None,
    **named: object,
) -> Run:
    """Set up data-parallel training in which the surviving ranks continue after a failure.

    This replaces ``init_process_group`` and DDP::

        run = distroml.elastic(model, optimizer, scheduler)
        for step in run.steps(1000):
            ...

    All ranks must call ``backward()`` and ``run.mean()`` equally often in a step, and ``break`` in the same step. Seed
    the random generators yourself, as under DDP. Put slow work such as evaluation at the top of the loop's body: a rank
    that is lost before the gradients are summed costs only that step, and one that is lost later costs all steps since
    the last copy of the state.

    If no rank survives, the script resumes from ``elastic-state.safetensors`` in its working directory. Rank 0 writes
    that file after the last step and every 10 seconds, or less often if saving would take more than 2% of the time.
    Under ``distroml-run``, the file outlasts the run only with ``save_every`` or ``save_to``. After a ``break``, it
    holds the state from before that step.

    On GPUs, move the model to the GPU of ``LOCAL_RANK`` first. Bitwise identical results need
    ``torch.use_deterministic_algorithms(True)``, no ``cudnn.benchmark``, and one model of GPU. The exchange overlaps
    with ``backward()``, so a hook must not write to a gradient through ``.data``: that goes undetected. With Adam,
    expect 5 to 6 times the size of the parameters in GPU memory, plus activations, and 4 times in pinned host memory.

    With ``zero``, or a compression that carries its error into the next step, each rank's part of the state has a copy
    on one other rank. If both are lost, the script resumes from the file. The job's ``distributed.strategy`` and
    ``compression`` override the arguments.

    Args:
        others, named: all other objects that steps change; see ``Run.register``.
        save_every: the number of steps between saves of the state file, which is used if no rank
            survives. By default, saves are scheduled by elapsed time.
        save_to: the path of the state file. Outside a job, nothing is saved or resumed unless
            ``save_every`` or ``save_to`` is set.
        strategy: ``"zero"`` shards the optimizer state over the ranks. ``optimizer.state_dict()`` then
            raises an error, but the state file has the whole state.
        compression: the gradient compression, as in a job's specification: for example ``"bf16"``
            or ``{"method": "powersgd", "rank": 2}``.
        reduction: ``"fast"`` lets the backend choose the order of summation, so a failure may
            change the last bits of the result.
        copy_every: the number of steps between copies of the state to host memory. A failure during
            an optimizer update rolls back to the last copy. ``"auto"`` spaces the copies of a large
            state so that they take 2% of the time. It is the default on GPUs if the loop cannot
            exit early; otherwise the default is 1. Exits are found only in the loop's own source.
            If a function that it calls ends the training, the state file may hold only the last copy.

    Raises:
        DistroMLError: an object cannot be preserved through a failure. The message names a remedy.
    """
    registry = Registry()
    registry.add(model, "model")
    has_model = bool(registry.modules)
    registry.add(optimizer, "optimizer")
    if not has_model or not registry.optimizers:
        raise DistroMLError(
            "distroml.elastic(model, optimizer) takes a torch Module and an Optimizer, or lists of them, not "
            f"{type(model).__name__} and {type(optimizer).__name__}."
        )
    check_no_process_group()
    # Only warn, because the script may never use the missing torch internals.
    if missing := torch_compat.probe(Part.TRAINING, Part.CALLBACKS):
        logging.getLogger(__name__).warning("distroml.elastic may fail: %s", missing)
    every = None if save_every is None else _checked_integer(save_every, "save_every", least=1)
    if copy_every not in (None, "auto"):
        copy_every = _checked_integer(copy_every, "copy_every", least=1)
    arguments = {"strategy": strategy, "compression": compression, "reduction": reduction}
    options = as_spec(
        **{name: arguments.pop(name) for name in list(arguments) if is_option(arguments[name])}
    )
    run = Run(registry, every, None if save_to is None else Path(save_to), options, copy_every)
    run.register(*others, **named, **arguments)
    return run


class Run:
    """One rank's handle to an elastic training run, created by ``distroml.elastic``."""

    def __init__(
        self,
        registry: Registry,
        save_every: int | None,
        save_to: Path | None,
        options: JobSpec | None = None,
        copy_every: int | Literal["auto"] | None = None,
    ) -> None:
        self._options, self._copy_every = options or as_spec(), copy_every
        self._registry, self._save_every, self._save_to = registry, save_every, save_to
        self._values: dict[str, Any] = {}
        registry.add(self._values, "run.values")
        self._member: Member | None = None
        self._has_loop = self._may_have_cached_rank = self._reads_rank_in_loop = False

    @property
    def rank(self) -> int:
        """This process's rank. It may change if a node is lost, so read it within the loop.

        A script that reads its rank before the loop gets a new process when the rank changes, which costs time but no
        step. A rank that another module has read from the environment is not detected, and becomes stale.
        """
        return self._place()[0]

    @property
    def world_size(self) -> int:
        """The number of ranks. It may change if the job has ``min_workers``."""
        return self._place()[1]

    @property
    def values(self) -> dict[str, Any]:
        """A dict of per-rank plain values that are saved and restored with the state, such as the best loss."""
        return self._values

    @property
    def generation(self) -> int:
        """A number that increases with each failure or move of the job. It is 0 before the loop."""
        return self._member.group.generation if self._member else 0

    @property
    def interrupted(self) -> bool:
        """Whether a failure has interrupted the current step, which will be rolled back and repeated.

        The weights of such a step are invalid, so do not save them.
        """
        member = self._member
        return member is not None and member.in_step and member.group.broken is not None

    def register(self, *others: object, **named: object) -> None:
        """Register more objects to preserve through failures. Call this before the loop.

        Supported objects are modules, optimizers, random generators, anything with ``state_dict`` and
        ``load_state_dict``, and dicts, lists, sets, dataclasses, namespaces, tensors or arrays of plain values.

        Modules and optimizers are identical on all ranks and start from those of rank 0. Buffers are averaged after
        each step. Everything else is per rank and is sent to all ranks in every step, so keep it small. If the job
        shrinks, the values of the highest ranks are discarded. The global random generators, and those in modules or in
        variables beside the loop, are registered automatically.

        Raises:
            DistroMLError: an object is unsupported, or the loop has started.
        """
        if self._has_loop:
            raise DistroMLError(
                "Call run.register and run.batches before run.steps(): a worker that joins needs them before its first step."
            )
        for obj in others:
            self._registry.add(obj)
        for name, obj in named.items():
            self._registry.add(obj, name)

    @overload
    def batches(
        self,
        loader: Iterable[Any],
        *,
        batch_size: int,
        seed: int = 0,
        drop_last: bool = False,
        collate: Callable[[list[Any]], Any] | None = None,
    ) -> DatasetBatches: ...

    @overload
    def batches(
        self, loader: Iterable[Any], *, seed: int = 0, sharded: bool | None = None
    ) -> Batches: ...

    def batches(
        self,
        loader: Iterable[Any],
        *,
        seed: int = 0,
        sharded: bool | None = None,
        batch_size: int | None = None,
        drop_last: bool = False,
        collate: Callable[[list[Any]], Any] | None = None,
    ) -> Batches:
        """Register a loader or a ``distroml.dataset``, and return an endless iterator over this rank's batches.

        The iterator calls ``set_epoch`` for you, and its ``epoch`` is the current one. After a failure, a map-style
        dataset skips to its position. A stream is read again from the start of the epoch, unless its loader has a
        ``state_dict``. With a ``distroml.dataset``, each sample counts once per epoch even if the job shrinks; multiply
        the loss by the iterator's ``weight``.

        Args:
            seed: the seed for shuffling and augmentation, which must be the same on all ranks.
            sharded: whether the loader yields only this rank's share, as is assumed with a ``DistributedSampler``.
                Otherwise its batches are distributed to the ranks round-robin.
            batch_size, drop_last, collate: options for a ``distroml.dataset``. The batch size counts the samples of all
                ranks together, and each global batch is the same at any world size.
        """
        seed = _checked_integer(seed, "seed", least=0)
        if is_registered(loader):
            if sharded is not None:
                raise DistroMLError(
                    "A distroml.dataset is sharded automatically; leave 'sharded' out."
                )
            return self._dataset_batches(loader, seed, batch_size, drop_last, collate)
        if batch_size is not None or drop_last or collate is not None:
            raise DistroMLError(
                "batch_size, drop_last and collate of run.batches are for a distroml.dataset; a "
                f"{type(loader).__name__} makes its batches itself."
            )
        batches = Batches(loader, self._place_in_loop, seed=seed, sharded=sharded)
        self._may_have_cached_rank |= batches.sharded
        self.register(batches)
        return batches

    def _dataset_batches(
        self,
        dataset: Any,
        seed: int,
        batch_size: int | None,
        drop_last: bool,
        collate: Callable[[list[Any]], Any] | None,
    ) -> DatasetBatches:
        # Imported late, because ``reads_registered`` takes the reader's import as a sign of its use.
        from distroml.runtime.script.inside.elastic.dataset_batches import DatasetBatches

        size = _checked_integer(batch_size, "batch_size of run.batches(dataset)", least=1)
        batches = DatasetBatches(
            dataset,
            Schedule(len(dataset), size, drop_last),
            self._place_in_loop,
            lambda: self.interrupted,
            lambda waited_s: self._require_member("next(batches)").waited_for_data(waited_s),
            seed=seed or dataset.seed,
            collate=collate,
        )
        self.register(batches)
        return batches

    def steps(self, total: int) -> Iterator[int]:
        """Iterate over the remaining steps of ``range(total)``, recovering from failures.

        A step that a failure interrupts is rolled back and yielded again. A script can have one such loop, and the code
        after it runs only when training is complete. Ranks wait up to 10 minutes for each other. After a failure, a
        survivor that does not finish its step within 90 seconds is replaced.

        Raises:
            DistroMLError: the script has already had such a loop, or an object that steps change is not registered.
            SystemExit: the job was stopped or moved, and the state has been saved.
        """
        total = _checked_integer(total, "The total of run.steps", least=0)
        if self._has_loop:
            raise DistroMLError(_ONE_LOOP)
        check_no_process_group()
        caller = sys._getframe(1)
        variables = {**caller.f_globals, **caller.f_locals}
        self._registry.check_complete(variables)
        self._registry.warn_of_loaders(variables)
        generators = {
            name: value for name, value in variables.items() if isinstance(value, GENERATORS)
        }
        state = State(self._registry, generators)
        # A script on a GPU has chosen that GPU by its local rank.
        self._may_have_cached_rank |= reads_rank_variables(caller) or state.device != CPU
        if state.device != CPU:
            _adopt(state.device)
        self._has_loop = True
        copies = choose_copies(
            self._copy_every, on_gpu=state.device != CPU, may_leave_early=may_leave_early(caller)
        )
        return self._loop(state, total, copies)

    @contextmanager
    def no_sync(self) -> Iterator[None]:
        """Accumulate gradients locally without averaging them, like DDP's ``no_sync``.

        They are averaged by the next backward pass outside this context, or at the end of the step.
        """
        member = self._require_member("run.no_sync()")
        before, member.syncs = member.syncs, False
        try:
            yield
        finally:
            member.syncs = before

    def mean(self, value: SupportsFloat) -> float:
        """Return the mean of a number over all ranks, which must all call this method.

        In an ``interrupted`` step, the number is returned unchanged.
        """
        member = self._require_member("run.mean()")
        own = float(value.detach() if isinstance(value, Tensor) else value)
        rows = member.gather("run.mean()", _NUMBER.pack(own))
        return sum(_NUMBER.unpack(row)[0] for row in rows) / len(rows)

    def _loop(self, state: State, total: int, copies: CopyPolicy) -> Iterator[int]:
        address = os.environ.get(ADDRESS_VARIABLE, "")  # a standby process waits here
        if address and address in _relays_used:
            raise DistroMLError(_ONE_LOOP)
        _relays_used.add(address)
        saver = None
        if address or self._save_to or self._save_every:
            usual = STATE_FILE if self._save_every else own_file(STATE_FILE)
            saver = Saver(Path(self._save_to or usual).absolute(), self._save_every)
        self._member = member = Member(
            state, total, address, saver, self._is_pinned, self._options, copies
        )
        this_rank().count_steps(lambda: member.step + member.in_step)
        this_rank().stop_comparing()
        with (
            register_optimizer_step_pre_hook(self._registry.check_optimizer),
            register_optimizer_step_pre_hook(member.before_update),
        ):
            yield from member.steps()

    def _require_member(self, call: str) -> Member:
        """Return the loop's ``Member``, or raise an error that names ``call`` if the loop has not started."""
        if self._member is None:
            raise DistroMLError(
                f"{call} belongs in the loop over run.steps(), where the ranks have met."
            )
        return self._member

    def _place(self) -> tuple[int, int]:
        """Return the rank and world size, and record whether the script read them before or inside the loop."""
        if self._member is None:
            self._may_have_cached_rank = True
            return place_in_environment()
        self._reads_rank_in_loop = True
        return self._member.group.rank, self._member.group.world_size

    def _place_in_loop(self) -> tuple[int, int]:
        self._require_member("next(batches)")
        return self._place()

    def _is_pinned(self) -> bool:
        """Return whether the script may have cached its rank.

        When in doubt, assume so: a restart costs seconds, but two processes with the same rank ruin the run.
        """
        return self._may_have_cached_rank or not self._reads_rank_in_loop


def _adopt(device: torch.device) -> None:
    """Prepare the process for the accelerator that the script has chosen."""
    # Scripts start with torchrun's settings, under which NCCL's watchdog ends the survivors of a failure.
    vendor(device).configure(os.environ)
    # ``model.to(device)`` leaves device 0 current, so the wrong device's generator would be saved.
    torch.accelerator.set_device_index(device)


def _checked_integer(number: object, name: str, *, least: int) -> int:
    """Validate that the argument ``name`` is an integer of at least ``least``, and return it."""
    if isinstance(number, bool) or not isinstance(number, Integral) or int(number) < least:
        raise DistroMLError(f"{name} must be an integer of at least {least}, not {number!r}.")
    return int(number)


this_rank().tell("Elastic")  # its worker must know before the loop begins

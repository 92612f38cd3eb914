"""``FrameworkAdapter``: the parts of a training run that a user may override.

A user's class needs ``build_model``, and ``build_dataset`` unless the job names a registered dataset; everything else has a
default. The worker creates the adapter, sets ``spec``, and calls, in this order::

    init_distributed(plan)                      once, before the ranks meet
    build_dataset(spec), build_holdout(spec)    or build_dataloader(spec, shard, shards); collate joins samples
    build_model(spec), build_optimizer(…), build_scheduler(…)    once per process
    set_up(dist)                                in each generation, on all of its ranks, before any data is read
    restore_state(state, blob)                  with a checkpoint, or to catch up with another rank
    train_step(state, batch, dist)              each step and logical shard; uses forward and loss
    evaluate(state, dist)                       at the end of each epoch, or every so many steps; uses forward, loss and measure
    serialize_state(state)                      for each checkpoint, for new ranks and for the final digest

Each batch is cut into ``spec.resources.workers`` logical shards. With as many ranks each computes one; with fewer
(elastic jobs) some compute several, and ``train_step`` runs for each of them up to ``dist.backward``.

Before each of these calls all random generators are seeded from the job's seed and the place in the run: a step does the
same after a resume, or on another rank, as it would have done undisturbed, and no generator state has to be saved.

Attributes of the adapter that have ``state_dict`` and ``load_state_dict``, such as a ``GradScaler`` or an average of the weights,
are part of the training state. Make them in ``init_distributed`` or ``build_model``, so that each worker has them.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from functools import cached_property
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional
from torch.optim import Optimizer
from torch.utils.data import default_collate

from distroml.runtime.control.messages import WorkerPlan
from distroml.runtime.training.adapter.evaluation import evaluate
from distroml.runtime.training.batches.indexed import Dataset, as_dataset
from distroml.runtime.training.communication.device import CPU
from distroml.runtime.training.state import arithmetic_flags, serialization
from distroml.runtime.training.state.adapter_state import Carried
from distroml.runtime.training.state.initialization import meta_init
from distroml.runtime.training.state.initialization.derived_state import DerivedState
from distroml.runtime.training.state.initialization.initial_weights import first_weights_of
from distroml.runtime.training.state.modules.precision import LossScale
from distroml.runtime.training.state.train_state import StateBlob, TrainState, optimizers_of
from distroml.runtime.training.step.dist import Dist
from distroml.runtime.training.step.weighting.shares import IGNORED
from distroml.spec import JobSpec


class FrameworkAdapter:
    """Base of all adapters; see the module for when each method is called."""

    spec: JobSpec
    """The job's specification, set before anything else is called."""
    device: torch.device = CPU
    """Where the worker computes, set like ``spec``. Models are put there and batches come from there."""
    find_unused_parameters = False
    """Has no effect any more: parameters that a step leaves without gradient are detected
    automatically."""
    evaluation_batch = 64
    """Samples per forward pass of the default ``evaluate``."""
    steps_scheduler = False
    """Set it if the adapter's code steps its scheduler in a helper, under a decorator or by another name, where that is not seen."""
    state_rules: Mapping[str, str] = {}
    """How the workers' values of a buffer or an attribute become one, where its code does not show that:
    ``{"blocks.*.router.load": "sum", "self.hidden": "local"}``. The rules are once, sum, mean, max, min and local."""

    # --- what to train -----------------------------------------------------------------------------------------

    def build_model(self, spec: JobSpec) -> nn.Module:
        """A new model. Called with seeded generators; rank 0's initial weights reach all ranks.

        One that is too large for a process is built ``with torch.device("meta")``; see ``init_module``. Copies of it that are
        made here get its initial weights; compute anything else from them in ``build_optimizer``.
        """
        raise NotImplementedError(_missing(self, "build_model(self, spec)"))

    def build_dataset(self, spec: JobSpec) -> Dataset | Sequence[Any]:
        """The training samples: anything with ``__len__`` and ``__getitem__`` (or ``batch``), or an iterable without a length.

        The runtime orders the samples and shards them over the ranks. Each rank reads the whole of
        an iterable and collates its own samples; if reading is slow, give a stream for each shard
        in ``build_dataloader``. A ``distroml.dataset(...)`` is read as if the job had named it.
        """
        raise NotImplementedError(
            _missing(self, "build_dataset(self, spec)", "build_dataloader(self, spec, rank, world)")
        )

    def build_dataloader(self, spec: JobSpec, shard: int, shards: int) -> Iterable[Any] | None:
        """One logical shard's batches of one epoch, for data that has no index; None (default): ``build_dataset``.

        It is iterated once per epoch, after seeding from (seed, epoch, shard), and must then yield the same
        batches again: a resume skips those already consumed. An epoch ends when all shards are at their end.
        """
        return None

    def collate(self, samples: list[Any]) -> Any:
        """One batch of single samples, for datasets without a ``batch`` method; by default as torch's DataLoader does."""
        return default_collate(samples)

    def slice_batch(self, batch: Any, begin: int, end: int) -> Any:
        """The samples ``begin`` to ``end`` of a batch, for ``accumulate`` with a loader that is no DataLoader of torch.

        None (default): each tensor of the batch has one row for each sample.
        """
        return None

    def build_holdout(self, spec: JobSpec) -> Dataset | Sequence[Any] | None:
        """Samples for ``evaluate``, never trained on; None (default): no evaluation."""
        return None

    def build_optimizer(self, spec: JobSpec, model: nn.Module) -> Any:
        """The optimizer named by ``spec.hyperparameters``; an override may return a list, tuple or dict of several."""
        knobs = spec.hyperparameters
        common: dict[str, Any] = {"lr": knobs.lr, "weight_decay": knobs.weight_decay, "fused": True}
        if knobs.optimizer == "sgd":
            return torch.optim.SGD(model.parameters(), momentum=knobs.momentum, **common)
        kind = {"adam": torch.optim.Adam, "adamw": torch.optim.AdamW}[knobs.optimizer]
        return kind(model.parameters(), **common)

    def build_scheduler(self, spec: JobSpec, optimizer: Any) -> Any:
        """What changes the learning rates, one scheduler or several; None (default): nothing.

        The runtime steps it once after each step, a ``ReduceLROnPlateau`` by the mean loss that was
        given to ``dist.backward``. If the adapter's code calls ``state.scheduler.step()``, in
        ``train_step`` or in ``evaluate``, the runtime leaves it alone.
        """
        return None

    def init_distributed(self, plan: WorkerPlan) -> None:
        """Prepare the process (devices, libraries); its rank may change later, the process stays."""

    def set_up(self, dist: Dist) -> None:
        """Work of all ranks together, such as fetching a dataset once for all of them; nothing by default.

        Called on each rank at the start of each generation, so after each recovery too, when the
        others are there and before the dataset is read: ``len`` and ``batch`` come later,
        ``build_dataset`` has been called. It counts toward the time within which a generation must
        start training (``start_timeout_ms``).
        """

    # --- models that do not fit one process --------------------------------------------------------------------

    def init_module(self, name: str, module: nn.Module) -> None:
        """Give first values to a module that was built on the meta device; by default by its ``reset_parameters``.

        What constructors drew at random is lost. One module at a time has memory; this is called for it, and then
        for each module around it.
        """
        meta_init.reset(module)

    def fsdp_units(self, model: nn.Module) -> Iterable[nn.Module] | None:
        """The modules whose parameters ``fsdp`` gathers when they are called and frees afterwards; all others are gathered
        with the model. None (default): the members of its ``ModuleList`` and ``Sequential``."""
        return None

    def pipeline_layers(self, model: nn.Module) -> Sequence[nn.Module] | None:
        """Modules that, called one after the other, compute what ``model`` does; a pipeline groups them into stages.

        The first takes the model's arguments, each other one what the one before it returned. By default those of an
        ``nn.Sequential``.
        """
        if isinstance(model, nn.Sequential) and type(model).forward is nn.Sequential.forward:
            return list(model)
        return None

    def tensor_plan(self, model: nn.Module) -> dict[str, str]:
        """The layers that tensor parallelism cuts, such as ``{"blocks.*.up": "colwise", "blocks.*.down": "rowwise"}``.

        The styles are colwise, colwise_gather and rowwise for ``nn.Linear``, and embedding.
        """
        return {}

    # --- one step ----------------------------------------------------------------------------------------------

    def train_step(
        self, state: TrainState, batch: Any, dist: Dist
    ) -> tuple[TrainState, dict[str, Any]]:
        """Train on one logical shard of one global batch.

        Call ``dist.backward(loss)`` where a plain loop calls ``loss.backward()``, then let the optimizer step. As there,
        gradients add up until an optimizer has used them or ``zero_grad`` was called, within a step and over several.

        ``batch`` may be a part of what this worker computes (``hyperparameters.accumulate``, or
        fewer workers than the job asked for): then what follows ``dist.backward`` runs once, for
        the last part, with the gradients of all. Nothing that follows may wait for other ranks.
        ``batch`` is never empty: for an empty shard it is a stand-in that ``dist.backward`` gives
        zero weight (``dist.samples`` is then 0).

        Returns:
            The state and further means over the samples. A ``loss`` among them is the one that is shown; ``"stop": True`` ends
            the run after this step. Means that are to be exact on any number of ranks are given to
            ``dist.backward(loss, name=value)`` instead. A value is one number of any kind (Python, numpy, torch); of more than
            60 names in all the first ones in name order are kept.
        """
        optimizers = optimizers_of(state).values()
        for optimizer in optimizers:
            optimizer.zero_grad(set_to_none=True)
        loss = self.loss(self.forward(state.module, batch), batch)
        dist.backward(loss)
        for optimizer in optimizers:
            optimizer.step()
        return state, {}

    def forward(self, module: nn.Module, batch: Any) -> Any:
        """Outputs of the model; by default ``module(inputs)`` for a pair (inputs, targets)."""
        return module(batch[0])

    def loss(self, outputs: Any, batch: Any) -> Tensor:
        """Mean loss over the batch's samples or targets; by default the cross-entropy of class scores [..., classes]."""
        targets = batch[1]
        return functional.cross_entropy(outputs.flatten(0, -2), targets.flatten())

    def loss_count(self, batch: Any) -> Tensor | float | None:
        """What the loss of ``batch`` is a mean over, such as its number of targets; it weights the parts of a global batch.

        None (default): it is read from the loss. ``dist.backward(loss, count=n)`` wins over it.
        """
        return None

    def measure(self, outputs: Any, batch: Any) -> dict[str, Tensor]:
        """Further means over a held-out batch; by default "accuracy" where targets are classes."""
        targets = batch[1] if isinstance(batch, (tuple, list)) and len(batch) == 2 else None
        if not isinstance(targets, Tensor) or targets.is_floating_point():
            return {}
        if not isinstance(outputs, Tensor) or outputs.shape[:-1] != targets.shape:
            return {}
        right = outputs.argmax(-1) == targets
        right = right[targets != IGNORED] if arithmetic_flags.weights_loss_by_count() else right
        return {"accuracy": right.double().mean()}

    def evaluate(self, state: TrainState, dist: Dist) -> dict[str, float]:
        """Metrics of the held-out samples, equal on all ranks and independent of their number.

        By default "eval_loss" and what ``measure`` adds; nothing without ``build_holdout``. A value is one number of any
        kind; of more than 64 names the first ones in name order are kept. ``"stop": True`` ends the run.

        Modes, gradients and running statistics are restored afterwards.
        """
        return evaluate(self, state, dist, has_own_measure=overrides(type(self), "measure"))

    @cached_property
    def holdout(self) -> Dataset | None:
        """What ``build_holdout`` made, built once."""
        samples = self.build_holdout(self.spec)
        return None if samples is None else as_dataset(samples, self.collate)

    def trained_beside(self, state: TrainState) -> tuple[dict[str, nn.Module], list[Optimizer]]:
        """Models and optimizers that the adapter keeps in attributes of its own and trains with ``state``."""
        return self._carried.trained(state)

    def keep_first_values(self, state: TrainState) -> None:
        """For strategies that take a running process back to earlier steps; ``state`` is new."""
        self._carried.keep_first_values(state)

    def __setattr__(self, name: str, value: Any) -> None:
        super().__setattr__(name, value)
        self._carried.assigned(name, value)

    @cached_property
    def _carried(self) -> Carried:
        """What the adapter keeps of the training state in attributes of its own."""
        return Carried(self)

    # --- the state at rest -------------------------------------------------------------------------------------

    def new_state(self) -> TrainState:
        """A state that has completed no step."""
        first = first_weights_of(self)
        model = first.build_model()
        with first.readable(for_good=True):
            optimizer = self.build_optimizer(self.spec, model)
            scheduler = self.build_scheduler(self.spec, optimizer)
        if overrides(type(self), "new_state") and arithmetic_flags.tracks_derived_state():
            first.ensure_loaded()  # what it does next is not watched
        self._carried.watch()
        scale = LossScale() if self.spec.precision == "fp16" else None
        state = TrainState(model, optimizer, module=model, scheduler=scheduler, loss_scale=scale)
        first.derived = DerivedState(self, first, self._carried, state)
        return self._carried.follow(state)

    def serialize_state(self, state: TrainState) -> StateBlob:
        """Tensors ``model.<name>`` and ``optimizer.<parameter>.<slot>``; hyperparameters and scheduler as values."""
        return serialization.dump(state, self._carried)

    def deserialize_state(self, blob: StateBlob) -> TrainState:
        """Build a new state from a ``blob`` that ``serialize_state`` made.

        Raises:
            DistroMLError: the blob is of another model or optimizer; names what differs.
        """
        return serialization.load(self.new_state(), blob, self._carried)

    def restore_state(self, state: TrainState, blob: StateBlob) -> TrainState:
        """Restore ``state`` from a ``blob`` that ``serialize_state`` made, in place if possible.

        An adapter that overrides ``deserialize_state`` gets that called instead.

        Raises:
            DistroMLError: the blob is of another model or optimizer; names what differs.
        """
        if type(self).deserialize_state is not FrameworkAdapter.deserialize_state:
            return self.deserialize_state(blob)
        return serialization.load(state, blob, self._carried)


def overrides(kind: type[FrameworkAdapter], *methods: str) -> bool:
    """Whether a class has its own of any of these."""
    return any(getattr(kind, name) is not getattr(FrameworkAdapter, name) for name in methods)


def _missing(adapter: FrameworkAdapter, *methods: str) -> str:
    return f"{type(adapter).__qualname__} must define {' or '.join(methods)}"

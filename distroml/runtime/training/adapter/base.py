"""``FrameworkAdapter``: the parts of a training run that a user may override.

A subclass must define ``build_model``, and also ``build_dataset`` unless the job names a registered dataset. Everything
else has a default. The worker creates the adapter, sets ``spec``, and calls these methods in order::

    init_distributed(plan)                      once, before the rendezvous
    build_dataset(spec), build_holdout(spec)    or build_dataloader(spec, shard, shards); collate batches samples
    build_model(spec), build_optimizer(…), build_scheduler(…)    once per process
    set_up(dist)                                in each generation, on all of its ranks, before any data is read
    restore_state(state, blob)                  to load a checkpoint, or to catch up with another rank
    train_step(state, batch, dist)              for each step and logical shard; uses forward and loss
    evaluate(state, dist)                       after each epoch, or every N steps; uses forward, loss and measure
    serialize_state(state)                      for each checkpoint, for new ranks and for the final digest

Each global batch is split into ``spec.resources.workers`` logical shards, normally one per rank. When an elastic job
has fewer ranks, some ranks compute several shards, and ``train_step`` runs up to ``dist.backward`` for each of them.

Before each of these calls, all random generators are seeded from the job's seed and the position in the run. A step
therefore computes the same result after a resume or on another rank, and no generator state has to be saved.

Adapter attributes that have ``state_dict`` and ``load_state_dict``, such as a ``GradScaler`` or a moving average of the
weights, are part of the training state. Create them in ``init_distributed`` or ``build_model``, so that every worker
has them.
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
    """Base class that defines the model, data and training step of a PyTorch job.

    Override ``build_model``, and ``build_dataset`` unless the job names a registered dataset. All other methods have
    defaults. The runtime owns the training loop, and handles gradient exchange, checkpoints and recovery. The module's
    documentation lists the order in which the methods are called.
    """

    spec: JobSpec
    """The job's specification, set before anything else is called."""
    device: torch.device = CPU
    """The device that this worker trains on. The runtime sets it, and moves the model and batches to it."""
    find_unused_parameters = False
    """An obsolete setting with no effect. Parameters that get no gradient are detected automatically."""
    evaluation_batch = 64
    """Samples per forward pass of the default ``evaluate``."""
    steps_scheduler = False
    """Whether the adapter calls ``scheduler.step()`` itself, so that the runtime must not.

    A direct call is detected automatically. Set this if the call is in a helper, under a decorator or through an alias.
    """
    state_rules: Mapping[str, str] = {}
    """Rules for merging the workers' values of buffers and attributes, keyed by name pattern.

    A rule is needed only if the runtime cannot infer it from the code. The rules are ``once``, ``sum``, ``mean``,
    ``max``, ``min`` and ``local``. Example: ``{"blocks.*.router.load": "sum", "self.hidden": "local"}``.
    """

    # --- what to train -----------------------------------------------------------------------------------------

    def build_model(self, spec: JobSpec) -> nn.Module:
        """Create and return the model. Subclasses must override this method.

        Random generators are seeded before the call, and all ranks receive rank 0's initial weights. If the model is
        too large for one process, build it under ``with torch.device("meta")``; see ``init_module``.

        Copies of the model that are created here also receive its initial weights. Compute anything else that depends
        on those weights in ``build_optimizer``.
        """
        raise NotImplementedError(_missing(self, "build_model(self, spec)"))

    def build_dataset(self, spec: JobSpec) -> Dataset | Sequence[Any]:
        """Return the training dataset.

        The dataset is any object with ``__len__`` and ``__getitem__`` (or ``batch``), or an iterable without a length.
        A ``distroml.dataset(...)`` is read as if the job had named it. The order of the samples depends on the module
        and name of the returned object's class, unless that object has a string attribute ``digest``.

        The runtime orders the samples and shards them across the ranks. With an iterable, every rank reads all samples
        and collates only its own. If that is too slow, return one stream per shard from ``build_dataloader``.
        """
        raise NotImplementedError(
            _missing(
                self, "build_dataset(self, spec)", "build_dataloader(self, spec, shard, shards)"
            )
        )

    def build_dataloader(self, spec: JobSpec, shard: int, shards: int) -> Iterable[Any] | None:
        """Return one logical shard's batches for an epoch, or None (default) to use ``build_dataset``.

        Override this for data that cannot be indexed. The result is iterated once per epoch, after seeding from (seed,
        epoch, shard). It must be deterministic, because a resumed job skips the batches that were already consumed. An
        epoch ends when all shards are exhausted.
        """
        return None

    def collate(self, samples: list[Any]) -> Any:
        """Combine samples into a batch, by default with PyTorch's ``default_collate``.

        This is not called for datasets that have a ``batch`` method.
        """
        return default_collate(samples)

    def slice_batch(self, batch: Any, begin: int, end: int) -> Any:
        """Return the samples ``[begin, end)`` of a batch, or None (default) to slice each tensor by row.

        The runtime uses this to split batches for ``accumulate`` when the loader is not a PyTorch ``DataLoader``.
        """
        return None

    def build_holdout(self, spec: JobSpec) -> Dataset | Sequence[Any] | None:
        """Return the held-out dataset for ``evaluate``, or None (default) if the adapter has none."""
        return None

    def build_optimizer(self, spec: JobSpec, model: nn.Module) -> Any:
        """Create the optimizer, by default the one that ``spec.hyperparameters`` names.

        An override may return a list, tuple or dict of optimizers.
        """
        hyperparameters = spec.hyperparameters
        common: dict[str, Any] = {
            "lr": hyperparameters.lr,
            "weight_decay": hyperparameters.weight_decay,
            "fused": True,
        }
        if hyperparameters.optimizer == "sgd":
            return torch.optim.SGD(model.parameters(), momentum=hyperparameters.momentum, **common)
        optimizer_class = {"adam": torch.optim.Adam, "adamw": torch.optim.AdamW}[
            hyperparameters.optimizer
        ]
        return optimizer_class(model.parameters(), **common)

    def build_scheduler(self, spec: JobSpec, optimizer: Any) -> Any:
        """Create one or several learning rate schedulers, or return None (default) for no scheduler.

        The runtime steps each scheduler once after every training step. A ``ReduceLROnPlateau`` receives the mean of
        the loss passed to ``dist.backward``. If the adapter calls ``state.scheduler.step()`` in ``train_step`` or
        ``evaluate``, the runtime does not step it.
        """
        return None

    def init_distributed(self, plan: WorkerPlan) -> None:
        """Set up devices and libraries, once per process. The process's rank may change afterwards."""

    def set_up(self, dist: Dist) -> None:
        """Run setup that involves all ranks, such as downloading a dataset once. Does nothing by default.

        Every rank calls this at the start of each generation, including after a recovery. By then all ranks are
        connected and ``build_dataset`` has returned, but the dataset's ``len`` and ``batch`` have not been called. The
        time spent here counts toward ``start_timeout_ms``.

        The method must therefore be idempotent. Test ``dist.rank`` to do something once per job, or ``dist.local_rank``
        to do it once per node, and let the other ranks wait in ``dist.barrier``.
        """

    # --- models that do not fit one process --------------------------------------------------------------------

    def init_module(self, name: str, module: nn.Module) -> None:
        """Initialize a module that was built on the meta device, by default with ``reset_parameters``.

        Random values that constructors drew on the meta device are lost. The runtime allocates one module at a time,
        and calls this method for that module and then for each of its ancestors. Hooks, tied weights and constants
        that a constructor sets are preserved. A parameter or buffer that nothing initializes fails the job.

        By default, each rank initializes only some modules, so ``reset_parameters`` should only set tensors. With an
        override, each rank initializes every module of which it holds a shard, which is slower.
        """
        meta_init.reset(module)

    def fsdp_units(self, model: nn.Module) -> Iterable[nn.Module] | None:
        """Return the modules whose parameters ``fsdp`` gathers before each call and frees afterwards.

        The remaining parameters are gathered with the root model. None (default) selects the children of the model's
        ``ModuleList`` and ``Sequential`` containers.

        Parameters that belong to no unit or to several, such as tied embeddings, stay gathered throughout a step. So
        does a unit whose weight is read from outside. A unit must not store a view of a weight.
        """
        return None

    def pipeline_layers(self, model: nn.Module) -> Sequence[nn.Module] | None:
        """Return ``model`` as a sequence of layers that pipeline parallelism can group into stages.

        Calling the layers in order must be equivalent to calling the model. The first layer receives the model's
        arguments, and each later layer receives the previous output. The default returns the children of an
        ``nn.Sequential``, and None for other models.

        An output may contain tensors and plain values in tuples, lists, dicts or dataclasses. The stages are balanced
        by parameter count. To choose the splits, return one module per stage.
        """
        if isinstance(model, nn.Sequential) and type(model).forward is nn.Sequential.forward:
            return list(model)
        return None

    def tensor_plan(self, model: nn.Module) -> dict[str, str]:
        """Return the tensor-parallel sharding style of each layer, keyed by module name pattern.

        The styles are ``colwise``, ``colwise_gather`` and ``rowwise`` for ``nn.Linear``, and ``embedding`` for
        ``nn.Embedding``. Example: ``{"blocks.*.up": "colwise", "blocks.*.down": "rowwise"}``.

        ``colwise`` slices the output features, ``rowwise`` the input features, and ``embedding`` the vocabulary. A
        ``colwise`` output stays sliced through activation functions and gates, so a following ``rowwise`` layer needs
        only one sum. Use ``colwise_gather`` if the output goes directly to a ``torch.autograd.Function``.
        """
        return {}

    # --- one step ----------------------------------------------------------------------------------------------

    def train_step(
        self, state: TrainState, batch: Any, dist: Dist
    ) -> tuple[TrainState, dict[str, Any]]:
        """Train on one logical shard of one global batch.

        Call ``dist.backward(loss)`` instead of ``loss.backward()``, then step the optimizer. Gradients accumulate,
        within a step and across steps, until an optimizer uses them or ``zero_grad`` is called.

        With ``hyperparameters.accumulate``, or with fewer workers than the job requested, ``batch`` is only one part of
        this worker's samples. The code after ``dist.backward`` then runs once, for the last part, and sees the
        gradients of all parts. That code must not wait for other ranks.

        ``batch`` is never empty. An empty shard gets a placeholder batch with zero weight, and ``dist.samples`` is 0.

        Returns:
            The state and a dict of additional metrics, each a Python, NumPy or PyTorch scalar that is a mean over
            the samples. A ``loss`` entry replaces the displayed loss, and ``"stop": True`` ends the run after this
            step. For a mean that is exact on any number of ranks, use ``dist.backward(loss, name=value)`` instead.
            If there are more than 60 metrics in total, the first 60 in name order are kept.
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
        """Run the model on a batch. The default calls ``module(inputs)`` for an ``(inputs, targets)`` pair."""
        return module(batch[0])

    def loss(self, outputs: Any, batch: Any) -> Tensor:
        """Return the mean loss over the batch's samples or targets.

        The default is the cross-entropy between logits of shape ``[..., classes]`` and ``batch[1]``.
        """
        targets = batch[1]
        return functional.cross_entropy(outputs.flatten(0, -2), targets.flatten())

    def loss_count(self, batch: Any) -> Tensor | float | None:
        """Return the number of items, such as target tokens, that the loss of ``batch`` averages over.

        The count weights the parts of a global batch. With None (default), the runtime infers it from the loss.
        ``dist.backward(loss, count=n)`` takes precedence.
        """
        return None

    def measure(self, outputs: Any, batch: Any) -> dict[str, Tensor]:
        """Return additional evaluation metrics, each a mean over one held-out batch.

        The default returns ``accuracy`` if the targets are class indices.
        """
        targets = batch[1] if isinstance(batch, (tuple, list)) and len(batch) == 2 else None
        if not isinstance(targets, Tensor) or targets.is_floating_point():
            return {}
        if not isinstance(outputs, Tensor) or outputs.shape[:-1] != targets.shape:
            return {}
        correct = outputs.argmax(-1) == targets
        correct = (
            correct[targets != IGNORED] if arithmetic_flags.weights_loss_by_count() else correct
        )
        return {"accuracy": correct.double().mean()}

    def evaluate(self, state: TrainState, dist: Dist) -> dict[str, float]:
        """Evaluate the model on the held-out dataset and return the metrics.

        The metrics are the same on all ranks and do not depend on the number of ranks. The default returns
        ``eval_loss`` and the metrics of ``measure``, or an empty dict without a held-out dataset. Each value is a
        scalar. If there are more than 64 metrics, the first 64 in name order are kept. ``"stop": True`` ends the run.

        The runtime restores train/eval modes, gradients and running statistics afterwards.
        """
        return evaluate(self, state, dist, has_own_measure=overrides(type(self), "measure"))

    @cached_property
    def holdout(self) -> Dataset | None:
        """The held-out dataset from ``build_holdout``, built on first access."""
        samples = self.build_holdout(self.spec)
        return None if samples is None else as_dataset(samples, self.collate)

    def trained_beside(self, state: TrainState) -> tuple[dict[str, nn.Module], list[Optimizer]]:
        """Return the additional models and optimizers that the adapter trains and holds in its attributes."""
        return self._carried.trained(state)

    def keep_first_values(self, state: TrainState) -> None:
        """Record the initial values of the adapter's stateful attributes, given a newly built ``state``.

        Strategies that roll a running process back to an earlier step call this.
        """
        self._carried.keep_first_values(state)

    def __setattr__(self, name: str, value: Any) -> None:
        super().__setattr__(name, value)
        self._carried.assigned(name, value)

    @cached_property
    def _carried(self) -> Carried:
        """The part of the training state that lives in the adapter's attributes."""
        return Carried(self)

    # --- creating, saving and restoring the state --------------------------------------------------------------

    def new_state(self) -> TrainState:
        """Build the model, optimizer and scheduler, and return the training state at step 0."""
        initial_weights = first_weights_of(self)
        model = initial_weights.build_model()
        with initial_weights.readable(for_good=True):
            optimizer = self.build_optimizer(self.spec, model)
            scheduler = self.build_scheduler(self.spec, optimizer)
        if overrides(type(self), "new_state") and arithmetic_flags.tracks_derived_state():
            initial_weights.ensure_loaded()  # the override's later reads of the weights are not tracked
        self._carried.watch()
        scale = LossScale() if self.spec.precision == "fp16" else None
        state = TrainState(model, optimizer, module=model, scheduler=scheduler, loss_scale=scale)
        initial_weights.derived = DerivedState(self, initial_weights, self._carried, state)
        return self._carried.follow(state)

    def serialize_state(self, state: TrainState) -> StateBlob:
        """Convert the training state into named tensors and plain values for a checkpoint or another rank.

        Tensors are named ``model.<name>`` and ``optimizer.<parameter>.<slot>``. Optimizer hyperparameters and scheduler
        state are stored as values.
        """
        return serialization.dump(state, self._carried)

    def deserialize_state(self, blob: StateBlob) -> TrainState:
        """Build a new training state from the output of ``serialize_state``.

        Raises:
            DistroMLError: the blob belongs to a different model or optimizer. The message names the mismatch.
        """
        return serialization.load(self.new_state(), blob, self._carried)

    def restore_state(self, state: TrainState, blob: StateBlob) -> TrainState:
        """Load the output of ``serialize_state`` into ``state``, in place if possible, and return the state.

        If the adapter overrides ``deserialize_state``, that method is called instead.

        Raises:
            DistroMLError: the blob belongs to a different model or optimizer. The message names the mismatch.
        """
        if type(self).deserialize_state is not FrameworkAdapter.deserialize_state:
            return self.deserialize_state(blob)
        return serialization.load(state, blob, self._carried)


def overrides(kind: type[FrameworkAdapter], *methods: str) -> bool:
    """Return whether an adapter class overrides any of the named ``FrameworkAdapter`` methods."""
    return any(getattr(kind, name) is not getattr(FrameworkAdapter, name) for name in methods)


def _missing(adapter: FrameworkAdapter, *methods: str) -> str:
    return f"{type(adapter).__qualname__} must define {' or '.join(methods)}"

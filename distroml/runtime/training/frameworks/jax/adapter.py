"""``JaxAdapter``: the interface that JAX users implement."""

from __future__ import annotations

from typing import Any, ClassVar

from distroml.runtime.training.frameworks.arrays.adapter import ArrayAdapter
from distroml.spec import JobSpec


class JaxAdapter(ArrayAdapter):
    """Base class that defines the model, loss and data of a job with ``framework: jax``.

    Override ``build_model`` and ``loss``, and ``build_dataset`` unless the job names a registered dataset.
    """

    framework: ClassVar[str] = "jax"
    trains: Any = None
    """An NNX filter for the variables to train, such as ``nnx.LoRAParam``. None trains every ``nnx.Param``."""

    def build_model(self, spec: JobSpec, key: Any) -> Any:
        """Create the model: an NNX module, a Linen module, a (Linen module, variables) pair or a pytree of arrays.

        Args:
            key: the random key for the initial weights, derived from the job's seed.
        """
        raise NotImplementedError

    def build_optimizer(self, spec: JobSpec) -> Any:
        """Create an Optax transformation. Without an override, ``spec.hyperparameters`` selects the optimizer.

        Wrap a custom optimizer in ``optax.inject_hyperparams`` to have its learning rate reported.
        """
        return None

    def loss(self, model: Any, batch: Any, train: bool, key: Any) -> Any:
        """Return the mean loss of a batch, or ``(loss, metrics)`` with a dict of means over the samples.

        This method runs under ``jax.jit``.

        Args:
            model: the model with its current weights and its layers' random keys. A Linen module is already bound.
            train: False during evaluation, when an NNX model is in ``eval`` mode.
            key: a random key for any other randomness, different for each step and each part of the batch.
        """
        raise NotImplementedError

    def loss_count(self, batch: Any) -> Any:
        """Return the number of items, such as non-padding tokens, that the loss of ``batch`` averages over.

        None (default) means the number of samples. The count weights the parts of a global batch. This method runs
        under ``jax.jit``.
        """
        return None

"""``JaxAdapter``: what a user of JAX writes."""

from __future__ import annotations

from typing import Any, ClassVar

from distroml.runtime.training.frameworks.arrays.adapter import ArrayAdapter
from distroml.spec import JobSpec


class JaxAdapter(ArrayAdapter):
    """The entrypoint of a job with ``framework: jax``.

    It needs ``build_model`` and ``loss``, and ``build_dataset`` unless the job names a registered dataset.
    """

    framework: ClassVar[str] = "jax"
    trains: Any = None
    """Which variables of an NNX model are trained, as a filter such as ``nnx.LoRAParam``; None: each ``nnx.Param``."""

    def build_model(self, spec: JobSpec, key: Any) -> Any:
        """An NNX module, a Linen module, a pair of a Linen module and its variables, or any pytree of arrays.

        Args:
            key: for the initial weights; it follows from the job's seed.
        """
        raise NotImplementedError

    def build_optimizer(self, spec: JobSpec) -> Any:
        """An Optax transformation; None (default): the one that ``hyperparameters`` describe.

        Its learning rate is shown if it is made with ``optax.inject_hyperparams``.
        """
        return None

    def loss(self, model: Any, batch: Any, train: bool, key: Any) -> Any:
        """The mean loss over a batch, or a pair of that and a dict of further means over the samples. It runs under ``jax.jit``.

        Args:
            model: with the present weights; a Linen module is bound to them. Its layers have their random keys.
            train: False in an evaluation, for which an NNX model is in ``eval`` mode.
            key: for anything else that is random; another for each step and part of the batch.
        """
        raise NotImplementedError

    def loss_count(self, batch: Any) -> Any:
        """What the loss is a mean over, such as the tokens that are no padding; None (default): the samples.

        It weights the parts of a global batch, and runs under ``jax.jit``.
        """
        return None

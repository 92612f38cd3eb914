"""``JaxEngine``: runs the user's loss and optimizer under ``jax.jit``."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import wraps
from typing import Any, Final

import jax
import jax.numpy as jnp
import numpy as np
import optax
from flax import linen

from distroml.errors import InvalidSpec
from distroml.runtime.control.worker_side.console import say
from distroml.runtime.training.frameworks.arrays.engine import (
    Arrays,
    Engine,
    Gradients,
    Part,
    Update,
    Weights,
)
from distroml.runtime.training.frameworks.arrays.traces import Traces
from distroml.runtime.training.frameworks.jax.adapter import JaxAdapter
from distroml.runtime.training.frameworks.jax.models import Called, linen_streams, model_of
from distroml.runtime.training.frameworks.jax.names import PARAMS, path_of
from distroml.runtime.training.frameworks.jax.trees import (
    Structure,
    as_jax_takes,
    named,
    numbers_of,
    on_host,
)
from distroml.spec import Hyperparameters

_LOSS, _COUNT = "loss", "count"
_RESERVED: Final = (_LOSS, _COUNT, "stop", "lr", "step_time", "throughput")
_RATE: Final = ["hyperparams", "learning_rate"]
"""The path in the optimizer state at which ``optax.inject_hyperparams`` stores the last learning rate."""
_DECAYS: Final = ("b1", "b2", "b3", "decay", "momentum")
_INSTEAD: Final = "Draw with the key that loss is given, count in an nnx.Variable or an Optax schedule, and make constants in build_model."


class JaxEngine(Engine):
    """The engine that trains the model of a ``JaxAdapter`` with Optax."""

    adapter: JaxAdapter

    def __init__(self, adapter: JaxAdapter) -> None:
        super().__init__(adapter)
        for name, parameters in (
            ("build_model", "spec, key"),
            ("loss", "model, batch, train, key"),
        ):
            if getattr(type(adapter), name) is getattr(JaxAdapter, name):
                raise _invalid(
                    f"{type(adapter).__qualname__} must define {name}(self, {parameters})."
                )
        self._traces = Traces(self.kept, adapter.spec.seed, _INSTEAD)
        self._built: dict[str, object] = {}
        """The objects, other than the adapter, that traced code uses."""
        self._differentiate = self._jit(jax.value_and_grad(self._training_loss, has_aux=True))
        self._measure = self._jit(self._evaluation)
        self._update = self._jit(self._updated)
        self._has_told_of_writes = False

    def is_array(self, value: Any) -> bool:
        return isinstance(value, jax.Array) and not isinstance(value, jax.core.Tracer)

    # --- building ----------------------------------------------------------------------------------------------

    def build_model(self, seed: int, example: Callable[[], Any]) -> Weights:
        key = _key(_words(seed))

        def initialize(module: linen.Module) -> Any:
            init = linen.init(
                lambda bound, batch: self.adapter.loss(bound, batch, True, key), module
            )
            return jax.jit(init)(linen_streams(key), numbers_of(example()))

        built = self.adapter.build_model(self.adapter.spec, key)
        self._model, weights = model_of(built, self.adapter.trains, initialize)
        self._built["model"] = self._model
        return Weights(
            *(
                {name: as_jax_takes(array, name) for name, array in group.items()}
                for group in weights
            )
        )

    def build_optimizer(self, weights: Weights) -> Arrays:
        hyperparameters = self.adapter.spec.hyperparameters
        own = self.adapter.build_optimizer(self.adapter.spec)
        is_own = type(self.adapter).build_optimizer is not JaxAdapter.build_optimizer
        if is_own and not isinstance(own, optax.GradientTransformation | optax.MultiSteps):
            raise _invalid(
                f"build_optimizer must return an Optax transformation, such as optax.adamw(1e-3), not a {type(own).__name__}."
            )
        self._built["optimizer"] = self._optimizer = (
            own if is_own else _described_by(hyperparameters)
        )
        state = jax.jit(lambda trained: self._optimizer.init(self._model.trained.filled(trained)))(
            weights.trained
        )
        self._state, slots = Structure(state), on_host(named(state))
        _refuse_rounded_decay(slots)
        rates = (
            name for name, slot in slots.items() if path_of(name)[-2:] == _RATE and slot.ndim == 0
        )
        self._rate_slot, self._fixed_rate = (
            next(rates, None),
            None if is_own else hyperparameters.lr,
        )
        if is_own and self._rate_slot is None:
            say(
                "Optax does not tell this optimizer's learning rate. To see it, write optax.inject_hyperparams(optax.adamw)(rate)."
            )
        return slots

    def describe(self) -> str:
        return self._model.kind

    # --- computing ---------------------------------------------------------------------------------------------

    def differentiate(self, weights: Weights, batch: Any, seed: int, part: Part) -> Gradients:
        others = weights._replace(trained={})
        outputs = self._differentiate(weights.trained, others, numbers_of(batch), _words(seed))
        (loss, (means, count, statistics, overwritten)), gradients = on_host(outputs)
        if names := [name for name, has_changed in overwritten.items() if has_changed]:
            self._notice_writes(names)
        means = {name: float(mean) for name, mean in means.items()}
        return Gradients(
            float(loss), gradients, statistics, None if count is None else float(count), means
        )

    def _notice_writes(self, names: list[str]) -> None:
        what = f"The forward pass changes '{names[0]}'" + f" and {len(names) - 1} more" * (
            len(names) > 1
        )
        if not self._model.normalizes_weights:
            raise _invalid(
                f"{what}, but only the optimizer's changes to parameters are kept. Keep such state in an nnx.BatchStat, or "
                "another nnx.Variable that is no nnx.Param."
            )
        if not self._has_told_of_writes:
            self._has_told_of_writes = True
            say(
                f"{what}. That counts for the pass only: the optimizer and checkpoints have the weights before normalization."
            )

    def update(self, trained: Arrays, gradients: Arrays, slots: Arrays) -> Update:
        trained, slots = on_host(self._update(trained, gradients, slots))
        rate = self._fixed_rate if self._rate_slot is None else float(slots[self._rate_slot])
        return Update(trained, slots, rate)

    def measure(self, weights: Weights, batch: Any, samples: int, seed: int) -> Arrays:
        loss, means, count = on_host(self._measure(weights, numbers_of(batch), _words(seed)))
        count = samples if count is None else float(count)
        pairs = {name: (float(mean), float(samples)) for name, mean in means.items()}
        pairs[_LOSS] = (float(loss) if count else 0.0, count)
        return {name: np.array([mean * weight, weight]) for name, (mean, weight) in pairs.items()}

    def summarize(self, sums: Arrays) -> Mapping[str, float]:
        return {
            f"eval_{name}": total / weight if weight else np.nan
            for name, (total, weight) in sums.items()
        }

    # --- what JAX traces ---------------------------------------------------------------------------------------

    def _jit(self, function: Callable[..., Any]) -> Callable[..., Any]:
        @wraps(function)
        def checked(*arguments: Any) -> Any:
            def again() -> None:
                # Changing a setting forces nested jax.jit functions to be traced again too.
                with jax.default_matmul_precision("tensorfloat32"):
                    jax.eval_shape(lambda: function(*arguments))

            return self._traces.run(lambda: function(*arguments), self._built, again)

        return jax.jit(checked)

    def _training_loss(
        self, trained: Arrays, others: Weights, batch: Any, words: Any
    ) -> tuple[Any, Any]:
        (loss, means), statistics, overwritten = self._loss(
            others._replace(trained=trained), batch, words, train=True
        )
        return loss, (means, self._count(batch), statistics, overwritten)

    def _evaluation(self, weights: Weights, batch: Any, words: Any) -> tuple[Any, ...]:
        loss, means = self._loss(weights, batch, words, train=False).result
        return loss, means, self._count(batch)

    def _loss(self, weights: Weights, batch: Any, words: Any, *, train: bool) -> Called:
        of_layers, own = jax.random.split(_key(words))

        def use(model: Any) -> tuple[Any, dict[str, Any]]:
            return _loss_and_means(self.adapter.loss(model, batch, train, own))

        return self._model.call(use, weights, of_layers, train=train)

    def _count(self, batch: Any) -> Any:
        count = self.adapter.loss_count(batch)
        return None if count is None else _one_number(count, "The result of loss_count")

    def _updated(self, trained: Arrays, gradients: Arrays, slots: Arrays) -> tuple[Arrays, Arrays]:
        params, changes = map(self._model.trained.filled, (trained, gradients))
        try:
            changes, state = self._optimizer.update(changes, self._state.filled(slots), params)
        except TypeError as error:
            if "required keyword-only" not in str(error):
                raise
            raise _invalid(
                f"The optimizer gets gradients and weights, and this one needs more, as a line search does: {error}."
            ) from error
        return named(optax.apply_updates(params, changes), PARAMS), named(state)


def _described_by(hyperparameters: Hyperparameters) -> optax.GradientTransformation:
    """Create the Optax optimizer that the hyperparameters name. As in PyTorch, only AdamW decouples decay."""
    if hyperparameters.optimizer == "adamw":
        return optax.adamw(hyperparameters.lr, weight_decay=hyperparameters.weight_decay)
    plain = (
        optax.adam(hyperparameters.lr)
        if hyperparameters.optimizer == "adam"
        else optax.sgd(hyperparameters.lr, hyperparameters.momentum or None)
    )
    return (
        optax.chain(optax.add_decayed_weights(hyperparameters.weight_decay), plain)
        if hyperparameters.weight_decay
        else plain
    )


def _refuse_rounded_decay(slots: Arrays) -> None:
    """Raise ``InvalidSpec`` if a decay rate has been rounded to 1.

    ``inject_hyperparams`` casts to the dtype of the weights. In bfloat16, 0.999 becomes 1 and Adam divides by zero.
    """
    for name, value in slots.items():
        *_, parent, leaf = ["", *path_of(name)]
        if parent == _RATE[0] and leaf in _DECAYS and value.itemsize < 4 and (value == 1).all():
            raise _invalid(
                f"optax.inject_hyperparams has rounded {leaf} to 1 in {value.dtype}. Pass it hyperparam_dtype=jnp.float32."
            )


def _loss_and_means(returned: Any) -> tuple[Any, dict[str, Any]]:
    has_means = (
        isinstance(returned, tuple) and len(returned) == 2 and isinstance(returned[1], Mapping)
    )
    loss, means = returned if has_means else (returned, {})
    if taken := [name for name in means if name in _RESERVED]:
        raise _invalid(
            f"loss returns a metric '{taken[0]}', a name that the runtime uses. Give it another."
        )
    means = {name: _one_number(mean, f"The metric {name!r}") for name, mean in means.items()}
    return _one_number(loss, "The loss"), means


def _one_number(value: Any, what: str) -> jax.Array:
    if not isinstance(value, jax.Array | np.generic | int | float):
        raise _invalid(f"{what} must be one number, not a {type(value).__name__}.")
    if jnp.ndim(value):
        raise _invalid(f"{what} must be one number, and has the shape {list(jnp.shape(value))}.")
    return jnp.asarray(value)


def _words(seed: int) -> np.ndarray:
    """Split a seed into two 32-bit words. JAX would truncate it, so steps of a long run could share keys."""
    return np.array(divmod(seed, 2**32), np.uint32)


def _key(words: Any) -> jax.Array:
    return jax.random.fold_in(jax.random.key(words[0]), words[1])


def _invalid(text: str) -> InvalidSpec:
    return InvalidSpec(text, field="entrypoint")

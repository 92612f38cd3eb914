"""Adapters that workers import, with the packages of ``.venv/extras``."""

from __future__ import annotations

import os

import jax
import jax.numpy as jnp
import numpy as np
import optax
from flax import linen, nnx

import distroml
from tests.runtime.training.frameworks.dying import die_once
from tests.runtime.training.frameworks.jax.imported import follow_environment

follow_environment()
if "ONE_PROCESSOR" in os.environ:
    os.sched_setaffinity(0, [min(os.sched_getaffinity(0))])

PADDING = -1


def table(samples: int, features: int = 8, seed: int = 0) -> tuple[np.ndarray, np.ndarray]:
    inputs = np.random.default_rng(seed).normal(size=(samples, features)).astype(np.float32)
    return inputs, inputs[:, :3].argmax(1)


def entropy(scores, classes):
    loss = optax.softmax_cross_entropy_with_integer_labels(scores, classes).mean()
    return loss, {"accuracy": (scores.argmax(-1) == classes).mean()}


class Noisy(distroml.JaxAdapter):
    """Statistics, dropout, an optimizer with a key, and a sum that is long enough for XLA to split it among threads."""

    evaluation_batch = 8

    def build_dataset(self, spec):
        return table(72)

    def build_holdout(self, spec):
        return table(16, seed=1)

    def build_model(self, spec, key):
        rngs = nnx.Rngs(key)
        return nnx.Sequential(
            nnx.Linear(8, 16, rngs=rngs),
            nnx.BatchNorm(16, rngs=rngs),
            nnx.Dropout(0.2, rngs=rngs),
            nnx.Linear(16, 3, rngs=rngs),
        )

    def build_optimizer(self, spec):
        adam = optax.inject_hyperparams(optax.adam)(optax.exponential_decay(0.01, 100, 0.5))
        noise = optax.add_noise(1e-4, 0.5, key=jax.random.key(1))
        of_head = optax.masked(
            noise, lambda tree: jax.tree.map(lambda one: one.shape == (3,), tree)
        )
        return optax.chain(of_head, adam)

    def loss(self, model, batch, train, key):
        scale = jnp.sin(jnp.arange(1 << 20) * jax.random.uniform(key)).sum()
        return entropy(model(batch[0] * (1 + jnp.sin(scale) / 4)), batch[1])


class Tagger(distroml.JaxAdapter):
    """A mean over targets that are no padding. A worker dies in the middle of a step."""

    passes = 0

    def _count_pass(self):
        self.passes += 1
        if self.passes == 14:
            die_once()

    def build_dataset(self, spec):
        return self._sentences(37, 0)

    def build_holdout(self, spec):
        return self._sentences(70, 1)

    def _sentences(self, samples, seed):
        rng = np.random.default_rng(seed)
        tokens = rng.integers(0, 10, (samples, 6))
        is_word = np.arange(6) < rng.integers(0, 7, (samples, 1))
        return {"tokens": tokens, "tags": np.where(is_word, tokens % 3, PADDING)}

    def build_model(self, spec, key):
        rngs = nnx.Rngs(0)
        return nnx.Sequential(nnx.Embed(10, 8, rngs=rngs), nnx.tanh, nnx.Linear(8, 3, rngs=rngs))

    def build_optimizer(self, spec):
        self.schedule = optax.cosine_decay_schedule(0.5, 30)
        return optax.inject_hyperparams(optax.sgd)(self.schedule, momentum=0.9)

    def loss(self, model, batch, train, key):
        jax.debug.callback(self._count_pass)
        tags = batch["tags"]
        losses = optax.softmax_cross_entropy_with_integer_labels(
            model(batch["tokens"]), tags.clip(0)
        )
        return losses.mean(where=tags != PADDING)

    def loss_count(self, batch):
        return (batch["tags"] != PADDING).sum()


class Net(linen.Module):
    @linen.compact
    def __call__(self, inputs, train):
        hidden = linen.BatchNorm(use_running_average=not train)(
            linen.Dense(8, use_bias=False)(inputs)
        )
        return linen.Dense(3, name="head.0/a")(linen.tanh(hidden))


class Normalized(distroml.JaxAdapter):
    """Linen, single samples, and the optimizer of ``hyperparameters``."""

    def build_dataset(self, spec):
        return list(zip(*table(40), strict=True))

    def build_holdout(self, spec):
        return table(70, seed=1)

    def build_model(self, spec, key):
        return Net(), Net().init(jax.random.key(0), jnp.zeros((2, 8)), True)

    def loss(self, model, batch, train, key):
        return entropy(model(batch[0], train), batch[1])


class Regression(distroml.JaxAdapter):
    """A plain pytree, partly in bfloat16, on a registered dataset with the fields x, y and note."""

    def build_model(self, spec, key):
        return {
            "layers": [{"slope": jnp.zeros((), jnp.bfloat16)}],
            "bias": np.zeros(()),
            "power": np.array(2),
        }

    def loss(self, model, batch, train, key):
        guess = batch["x"] * model["layers"][0]["slope"] + model["bias"]
        return (jnp.abs(guess - batch["y"]) ** model["power"]).mean()


class Injected(distroml.JaxAdapter):
    """Its rate is part of the optimizer's state, and weight decay moves that state within a chain."""

    build_dataset, build_holdout = Noisy.build_dataset, Noisy.build_holdout

    def build_model(self, spec, key):
        return {"weight": jax.random.normal(key, (8, 3))}

    def build_optimizer(self, spec):
        knobs = spec.hyperparameters
        plain = optax.inject_hyperparams(getattr(optax, knobs.optimizer))(knobs.lr)
        decay = optax.add_decayed_weights(knobs.weight_decay)
        return optax.chain(decay, plain) if knobs.weight_decay else plain

    def loss(self, model, batch, train, key):
        return entropy(batch[0] @ model["weight"], batch[1])

"""A Flax model that tells three noisy rings apart: ``distroml submit examples/frameworks/flax_rings.yaml``."""

import numpy as np
import optax
from flax import nnx

import distroml


def rings(samples, seed):
    rng = np.random.default_rng(seed)
    ring, angle = rng.integers(0, 3, samples), rng.uniform(0, 2 * np.pi, samples)
    radius = 1 + ring + rng.normal(0, 0.1, samples)
    return np.stack([radius * np.cos(angle), radius * np.sin(angle)], axis=1), ring


class Net(nnx.Module):
    def __init__(self, rngs):
        self.hidden = nnx.Linear(2, 64, rngs=rngs)
        self.norm = nnx.BatchNorm(64, momentum=0.9, rngs=rngs)
        self.dropout = nnx.Dropout(0.05, rngs=rngs)
        self.head = nnx.Linear(64, 3, rngs=rngs)

    def __call__(self, points):
        return self.head(self.dropout(nnx.relu(self.norm(self.hidden(points)))))


class Rings(distroml.JaxAdapter):
    def build_dataset(self, spec):
        return rings(4096, seed=0)

    def build_holdout(self, spec):
        return rings(512, seed=1)

    def build_model(self, spec, key):
        return Net(nnx.Rngs(key))

    def build_optimizer(self, spec):
        schedule = optax.cosine_decay_schedule(spec.hyperparameters.lr, spec.steps)
        return optax.inject_hyperparams(optax.adamw)(schedule)

    def loss(self, model, batch, train, key):
        points, ring = batch
        scores = model(points)
        loss = optax.softmax_cross_entropy_with_integer_labels(scores, ring).mean()
        return loss, {"accuracy": (scores.argmax(-1) == ring).mean()}

"""A linear regression in NumPy as a framework, so that workers use the bridge without importing JAX or TensorFlow."""

from __future__ import annotations

import numpy as np

from distroml.runtime.training.frameworks.arrays.adapter import ArrayAdapter
from distroml.runtime.training.frameworks.arrays.bridge import Bridge
from distroml.runtime.training.frameworks.arrays.engine import Engine, Gradients, Update, Weights

SAMPLES, BINS = 23, 9000
"""More bins than one buffer holds."""


def table():
    inputs = np.random.default_rng(0).normal(size=(SAMPLES, 3)).astype(np.float32)
    return {"x": inputs, "y": inputs.sum(1), "id": np.arange(SAMPLES)}


class Keyed:
    """As with a key of JAX that is split for each sample."""

    key = 0

    def __len__(self):
        return SAMPLES

    def __getitem__(self, index):
        self.key += 1
        return {name: one[index] for name, one in table().items()} | {"y": np.float32(self.key)}


class Data(ArrayAdapter):
    evaluation_batch = 5

    def build_dataset(self, spec):
        if spec.dataset_options.get("keeps_a_key"):
            return Keyed()
        if not spec.dataset_options.get("stream"):
            return table()
        return ({name: one[at] for name, one in table().items()} for at in range(SAMPLES))

    def build_holdout(self, spec):
        return table()


class Linear(Engine):
    """Its optimizer keeps the weights before the last step, which it returns as it got them."""

    def build_model(self, seed, example):
        trained = {
            "p/w.0": np.zeros(example()["x"].shape[1], np.float32),
            "p/unused": np.ones(1, np.float32),
        }
        return Weights(trained, {"p/frozen": np.arange(2)}, {"s/mean": np.zeros(3, np.float32)})

    def build_optimizer(self, weights):
        self._slot = self.adapter.spec.model_options.get("slot", "before")
        return {self._slot: weights.trained["p/w.0"], "count": np.zeros((), np.uint32)}

    def training_sums(self):
        return {"ids": (BINS,)}

    def differentiate(self, weights, batch, seed, part):
        error = batch["x"] @ weights.trained["p/w.0"] - batch["y"]
        return Gradients(
            float((error**2).mean()),
            {"p/w.0": 2 * error @ batch["x"] / len(error)},
            {"s/mean": (weights.statistics["s/mean"] + batch["x"].mean(0)) / 2},
            sums={"ids": np.bincount(BINS - 1 - batch["id"], minlength=BINS)},
        )

    def summarize_training(self, sums):
        return {"ids": sums["ids"][::-1] @ np.arange(BINS)}

    def update(self, trained, gradients, slots):
        assert list(gradients) == ["p/w.0"]
        weights = trained["p/w.0"]
        new = weights - 0.125 * gradients["p/w.0"] + (weights - slots[self._slot]) / 2
        return Update(
            trained | {"p/w.0": new}, {self._slot: weights, "count": slots["count"] + 1}, 0.125
        )

    def measure(self, weights, batch, samples, seed):
        return {
            "errors": np.array(
                [self.differentiate(weights, batch, 0, None).loss * samples, samples]
            )
        }

    def summarize(self, sums):
        return {"eval_loss": sums["errors"][0] / sums["errors"][1]}


class Adapter(Bridge):
    __module__ = Bridge.__module__  # the runtime reads the code of other adapters for state

    def __init__(self):
        """The specification comes later."""

    def init_distributed(self, plan):
        user = Data()
        user.spec = plan.spec
        super().__init__(user, Linear(user))
        super().init_distributed(plan)

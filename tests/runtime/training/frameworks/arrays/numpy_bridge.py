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


def row(index, shift=0.0):
    sample = {name: one[index] for name, one in table().items()}
    return sample | {"y": np.float32(sample["y"] + shift)}


class Shifted:
    """Its targets are shifted by ``shift(self, index)``."""

    def __init__(self, shift):
        self.shift, self.reads, self.rng, self.cache = shift, 0, None, {}

    def __len__(self):
        return SAMPLES

    def __getitem__(self, index):
        return row(index, self.shift(self, index))


def counting(first):
    """The count shows in the samples only after many epochs."""

    def shift(own, index):
        own.reads += index >= first
        return own.reads // 1000

    return Shifted(shift)


def late_generator(own, index):
    if index < SAMPLES - 1:
        return 0
    own.rng = own.rng or np.random.default_rng(0)
    return own.rng.normal()


def with_closure():
    """Also with a cache, and a note of the last read."""
    rng = np.random.default_rng(0)

    def shift(own, index):
        own.reads = own.cache.setdefault(index, index)
        return rng.normal() if index > SAMPLES // 2 else 0

    return Shifted(shift)


class Epochs:
    """A stream that is iterated for each epoch, and counts what it has begun and ended."""

    def __init__(self, begins=0, ends=0):
        self.begins, self.ends, self.count, self.epoch = begins, ends, 0, 0
        self.rng = np.random.default_rng(0)

    def set_epoch(self, epoch):
        self.epoch = epoch

    def __iter__(self):
        self.count += self.begins
        for self.at in self.rng.permutation(SAMPLES).tolist():  # noqa: B020
            yield row(self.at, self.epoch + self.count // 1000)
        self.count += self.ends


def of_adapter(adapter):
    yield from map(row, range(SAMPLES))
    adapter.epochs += 1


KINDS = {
    "counter": lambda _: counting(0),
    "late counter": lambda _: counting(SAMPLES - 1),
    "late generator": lambda _: Shifted(late_generator),
    "closure": lambda _: with_closure(),
    "epochs": lambda _: Epochs(),
    "begun epochs": lambda _: Epochs(begins=1),
    "ended epochs": lambda _: Epochs(ends=1),
    "adapter's epochs": of_adapter,
}


class Data(ArrayAdapter):
    evaluation_batch = 5

    def __init__(self):
        self.epochs = 0

    def build_dataset(self, spec):
        if kind := spec.dataset_options.get("kind"):
            return KINDS[kind](self)
        if spec.dataset_options.get("keeps_a_key"):
            return Keyed()
        if not spec.dataset_options.get("stream"):
            return table()
        return ({name: one[at] for name, one in table().items()} for at in range(SAMPLES))

    def build_holdout(self, spec):
        if kind := spec.dataset_options.get("holdout"):
            return KINDS[kind](self)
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

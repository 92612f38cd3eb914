"""Tiny compiled models with their data, each with several of the things that ``model.fit`` does."""

from __future__ import annotations

import keras
import numpy as np
from keras import layers, losses, metrics, ops, optimizers, regularizers

SAMPLES, FEATURES, CLASSES, WORDS, LENGTH = 45, 6, 3, 12, 5


def table(seed=0):
    source = np.random.default_rng(seed)
    x = source.normal(size=(SAMPLES, FEATURES))  # float64, which fit casts
    return x, x[:, :CLASSES].argmax(1)


def weighted_table(seed=0):
    return *table(seed), np.random.default_rng(seed).uniform(0, 3, SAMPLES)


def words(seed=0):
    """Rows of very different lengths, padded with 0."""
    source = np.random.default_rng(seed)
    x = source.integers(1, WORDS, (SAMPLES, LENGTH))
    x[np.arange(LENGTH) >= source.choice([1, 1, 2, LENGTH], (SAMPLES, 1))] = 0
    return x, x % CLASSES


def two_tables(seed=0):
    x, y, weights = weighted_table(seed)
    targets = {"kind": y, "size": x.sum(1, keepdims=True)}
    return {"left": x[:, :2], "right": x[:, 2:]}, targets, {"kind": weights, "size": weights[::-1]}


def words_and_topics(seed=0):
    x, tags = words(seed)
    return x, (tags, tags[:, 0])


def texts(seed=0):
    x, tags = words(seed)
    return np.array([" ".join(f"w{one}" for one in row if one) for row in x], object), tags[:, 0]


def scores(**options):
    return losses.SparseCategoricalCrossentropy(from_logits=True, **options)


def small(*middle, optimizer="sgd", loss=None, **options):
    model = keras.Sequential(
        [keras.Input((FEATURES,)), layers.Dense(4), *middle, layers.Dense(CLASSES)]
    )
    model.compile(optimizer, loss or scores(), **options)
    return model


def regularized():
    """Frozen layers, regularizers, a constraint, clipping, weight decay, a schedule and an average."""
    rate = optimizers.schedules.ExponentialDecay(0.05, 2, 0.5)
    return small(
        layers.Dense(4, trainable=False),
        layers.BatchNormalization(trainable=False),
        layers.Dense(
            4,
            "tanh",
            kernel_regularizer=regularizers.L2(0.1),
            activity_regularizer=regularizers.L1(0.05),
            kernel_constraint=keras.constraints.MaxNorm(0.7),
        ),
        optimizer=optimizers.AdamW(
            rate, weight_decay=0.1, global_clipnorm=0.3, use_ema=True, ema_momentum=0.6
        ),
        metrics=["accuracy"],
        weighted_metrics=["accuracy"],
    )


def two_heads():
    """Several inputs and outputs, a loss that is a sum, and metrics that are no means."""
    inputs = {"left": keras.Input((2,), name="left"), "right": keras.Input((4,), name="right")}
    hidden = layers.Dense(4, "tanh")(layers.Concatenate()(list(inputs.values())))
    outputs = {
        "kind": layers.Dense(CLASSES, name="kind")(hidden),
        "size": layers.Dense(1, name="size")(hidden),
    }
    model = keras.Model(inputs, outputs)
    model.compile(
        optimizers.RMSprop(0.01, clipnorm=0.5, gradient_accumulation_steps=2),
        {"kind": scores(), "size": losses.Huber(reduction="sum")},
        loss_weights={"kind": 1.0, "size": 0.1},
        metrics={
            "kind": [metrics.MeanIoU(CLASSES, sparse_y_pred=False)],
            "size": [metrics.RootMeanSquaredError(), metrics.R2Score()],
        },
    )
    return model


def by_weights():
    optimizer = optimizers.SGD(0.1, momentum=0.9, loss_scale_factor=8.0)
    return small(optimizer=optimizer, loss=scores(reduction="mean_with_sample_weight"))


def tagger():
    """A mask, and the sparse gradients of an embedding."""
    model = keras.Sequential(
        [
            keras.Input((None,), dtype="int64"),
            layers.Embedding(WORDS, 4, mask_zero=True),
            layers.Dense(4, "tanh"),
            layers.Dense(CLASSES, kernel_regularizer="l2"),
        ]
    )
    model.compile(optimizers.Adam(0.05), scores(), metrics=["accuracy"])
    return model


def tagger_with_topic():
    """One loss is a mean over a mask, and the other over the samples."""
    given = keras.Input((LENGTH,), dtype="int64")
    hidden = layers.Embedding(WORDS, 4, mask_zero=True)(given)
    topic = layers.Dense(CLASSES, name="topic")(layers.GlobalAveragePooling1D()(hidden))
    model = keras.Model(given, (layers.Dense(CLASSES, name="tags")(hidden), topic))
    model.compile(
        optimizers.SGD(0.3, momentum=0.5), [scores(), scores()], metrics=["accuracy", "accuracy"]
    )
    return model


class Penalized(keras.Model):
    """Not built; with ``add_loss``, a metric and a statistic of its own, and a weight that the loss does not use."""

    def __init__(self, **options):
        super().__init__(**options)
        self.hidden, self.last = layers.Dense(4), layers.Dense(CLASSES)
        self.unused = self.add_weight((2,), "ones", name="unused")
        self.level = self.add_weight((), "zeros", trainable=False, aggregation="mean", name="level")
        self.size = metrics.Mean(name="size")

    def call(self, x, training=False):
        hidden = self.hidden(x)
        if training:
            self.level.assign(0.5 * self.level + 0.5 * ops.mean(hidden))
        self.add_loss(0.2 * ops.mean(hidden**2))
        self.size.update_state(ops.abs(hidden))
        return self.last(hidden)


def penalized():
    model = Penalized()
    model.compile(optimizers.AdamW(0.02, weight_decay=0.5), scores())
    return model


def reader():
    """Its vocabulary is adapted, so it is neither in the config nor among the weights."""
    split = layers.TextVectorization(output_sequence_length=LENGTH)
    split.adapt(texts()[0])
    model = keras.Sequential(
        [
            keras.Input((), dtype="string"),
            split,
            layers.Embedding(WORDS + 2, 4),
            layers.SimpleRNN(4),
            layers.Dense(CLASSES),
        ]
    )
    model.compile(optimizers.SGD(0.3), scores())
    return model


def noisy():
    return small(
        layers.BatchNormalization(momentum=0.8), layers.Dropout(0.3), layers.GaussianNoise(0.1)
    )

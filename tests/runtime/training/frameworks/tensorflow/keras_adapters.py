"""The entrypoint of the job whose workers are killed."""

import os

import keras
import keras_models as models
import numpy as np
import tensorflow as tf
from keras import layers

import distroml

if "ONE_PROCESSOR" in os.environ:
    os.sched_setaffinity(0, [min(os.sched_getaffinity(0))])

WIDE = 20_000
"""Sums of so many numbers are split among threads."""


class Telling(keras.Layer):
    def call(self, x):
        if not tf.executing_eagerly():
            print("Tracing", flush=True)
        return x


class Noisy(distroml.KerasAdapter):
    """All kinds of state: statistics, seeds, slots and averages; and an exchange of counts before the gradients'."""

    def build_model(self, spec):
        given = keras.Input((models.LENGTH,), dtype="int64")
        words = layers.Dropout(0.2)(layers.Embedding(models.WORDS, 4, mask_zero=True)(given))
        hidden = layers.BatchNormalization()(Telling()(layers.GlobalAveragePooling1D()(words)))
        wide = layers.Dense(WIDE, "tanh")(layers.GaussianNoise(0.1)(hidden))
        model = keras.Model(
            given, tuple(layers.Dense(models.CLASSES)(one) for one in (words, wide))
        )
        rate = keras.optimizers.schedules.InverseTimeDecay(0.01, 10, 0.5)
        optimizer = keras.optimizers.Adam(
            rate, global_clipnorm=0.5, use_ema=True, ema_overwrite_frequency=5
        )
        model.compile(optimizer, [models.scores(), models.scores()], metrics=["accuracy"] * 2)
        return model

    def build_dataset(self, spec):
        return models.words_and_topics()

    def build_holdout(self, spec):
        return models.words_and_topics(1)


class Configured(distroml.KerasAdapter):
    """Its optimizer is the one that the job describes."""

    def build_dataset(self, spec):
        inputs = np.random.default_rng(0).normal(size=(32, 4)).astype(np.float32)
        return inputs, inputs.sum(1, keepdims=True)

    build_holdout = build_dataset

    def build_model(self, spec):
        knobs, model = spec.hyperparameters, keras.Sequential([keras.layers.Dense(1)])
        kind = keras.optimizers.SGD if knobs.optimizer == "sgd" else keras.optimizers.Adam
        model.compile(kind(knobs.lr, weight_decay=knobs.weight_decay), "mse")
        return model


class SingleSamples(Configured):
    def build_dataset(self, spec):
        return list(zip(*super().build_dataset(spec), strict=True))

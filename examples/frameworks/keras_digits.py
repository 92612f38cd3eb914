"""A Keras model that classifies handwritten digits.

pip install '.[tensorflow,digits]'  # in DistroML's repository
distroml submit keras_digits.yaml --follow
distroml checkpoint export keras-digits --output digits.keras
"""

import keras
from keras import layers
from sklearn.datasets import load_digits

import distroml

HELD_OUT = 297


def digits():
    images, labels = load_digits(return_X_y=True)
    return images.reshape(-1, 8, 8, 1) / 16, labels


class Digits(distroml.KerasAdapter):
    def build_model(self, spec):
        model = keras.Sequential(
            [
                keras.Input((8, 8, 1)),
                layers.Conv2D(16, 3, use_bias=False),
                layers.BatchNormalization(momentum=0.9),
                layers.ReLU(),
                layers.Flatten(),
                layers.Dropout(0.2),
                layers.Dense(10, activation="softmax"),
            ]
        )
        rate = keras.optimizers.schedules.CosineDecay(spec.hyperparameters.lr, spec.steps)
        model.compile(
            optimizer=keras.optimizers.AdamW(rate, global_clipnorm=1.0),
            loss="sparse_categorical_crossentropy",
            metrics=["accuracy"],
        )
        return model

    def build_dataset(self, spec):
        images, labels = digits()
        return images[:-HELD_OUT], labels[:-HELD_OUT]

    def build_holdout(self, spec):
        images, labels = digits()
        return images[-HELD_OUT:], labels[-HELD_OUT:]

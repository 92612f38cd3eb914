"""A transform whose import lets bits flip: a fine-tune has no entrypoint that could."""

import tests.runtime.training.health.holders.flipping  # noqa: F401


def unchanged(sample):
    return sample

"""Models whose weights are zero.

DistroML compares checksums that a GPU has computed with those of copies in host memory. On a GPU whose kernels compute
nothing, the two agree only for zeros.
"""

import torch

from tests.integration.unhurried import Unhurried


def zeroed(model):
    for parameter in model.parameters():
        torch.nn.init.zeros_(parameter)
    return model


class Adapter(Unhurried):
    """Trains the built-in model, from zeros."""

    def build_model(self, spec):
        return zeroed(super().build_model(spec))

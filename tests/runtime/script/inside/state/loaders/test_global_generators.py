"""The quick way to read a global generator gives what the slow way gives."""

import random

import numpy as np

from distroml.runtime.script.inside.state.capture.randomness import Randomness
from distroml.runtime.script.inside.state.loaders.global_generators import NUMPY, PYTHON, state_of
from distroml.runtime.training.state.values.variables.native import generator_state

ACTIONS = (
    *(tuple, np.random.rand, np.random.randn, lambda: np.random.seed(1)),
    *(random.random, random.gauss, lambda: random.seed(1)),
)


def test_every_change_is_seen():
    with Randomness({}).preserved():
        for action in random.Random(0).choices(ACTIONS, k=200):
            action()
            for generator in (NUMPY, PYTHON):
                assert state_of(generator) == generator_state(generator)

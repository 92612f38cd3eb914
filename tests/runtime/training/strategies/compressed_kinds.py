"""The adapters of ``trained_kinds``, with even their tiny gradients compressed. Only workers import it."""

from distroml.runtime.training.gradients.compression import codec
from tests.runtime.worker.trained_kinds import KINDS

codec.MIN_ELEMENTS = 1
globals().update({kind.__name__: kind for kind in KINDS})

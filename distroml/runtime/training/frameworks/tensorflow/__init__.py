"""Training and export of compiled Keras 3 models, for jobs with ``framework: tensorflow``."""

from distroml.runtime.training.frameworks.old_workers import wait_for_restart

wait_for_restart()

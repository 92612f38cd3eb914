"""``framework: jax``: Flax models and Optax optimizers. Only ``engine``, ``models``, ``trees`` and ``export`` import JAX."""

from distroml.runtime.training.frameworks.old_workers import wait_for_restart

wait_for_restart()

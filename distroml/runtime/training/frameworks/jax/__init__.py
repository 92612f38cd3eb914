"""``framework: jax``: Flax models and Optax optimizers. Only ``engine``, ``models``, ``trees`` and ``export`` import JAX."""

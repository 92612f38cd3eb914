"""Fine-tunes that a specification describes completely: the adapter of ``framework: huggingface``, and its export."""

from distroml.runtime.training.frameworks.old_workers import wait_for_restart

wait_for_restart()

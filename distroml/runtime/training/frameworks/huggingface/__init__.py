"""Fine-tunes that a specification describes completely: the adapter of ``framework: huggingface``, and its export."""

"""The checks of a specification with ``framework: huggingface``. They do no I/O."""

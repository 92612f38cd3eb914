"""Training and export of compiled Keras 3 models, for jobs with ``framework: tensorflow``."""

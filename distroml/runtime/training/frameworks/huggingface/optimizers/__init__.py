"""The optimizers of Transformers and of the libraries that it supports, and their learning rate schedules."""

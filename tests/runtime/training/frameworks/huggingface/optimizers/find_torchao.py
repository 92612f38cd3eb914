"""A job's transform. Its workers are forked from a process in which Transformers has already missed torchao."""

from transformers.utils import is_torchao_available

is_torchao_available.cache_clear()


def unchanged(sample):
    return sample

"""The adapter and the models behind ``spec.model`` and ``spec.dataset``."""

"""The ``distroml`` command line: ``main`` dispatches to ``commands``, which go through ``distroml.client``."""

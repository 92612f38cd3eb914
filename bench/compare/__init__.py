"""``python -m bench compare COMMIT``: compare the headline metrics of this checkout with those of a commit.

Both sides use this checkout's driver and workloads, and differ only in the ``distroml`` package of the measured
processes. ``sides`` creates the two copies of the package, and ``sitecustomize`` confines a process to its copy. A
``stage`` is the setup for a group of metrics: ``reads``, ``saves``, ``datasets``, ``submits``, ``training`` and
``real``. ``turns`` measures in rounds, ``verdict`` evaluates the results, ``report`` prints them, and ``command`` ties
these together.
"""

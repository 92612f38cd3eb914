"""``python -m bench compare COMMIT``: the headline figures of this checkout beside those of a commit.

Driver and workloads are this checkout's on both sides; only the package in the measured processes differs. ``sides`` makes
the two copies of it, and ``sitecustomize`` keeps a process to its copy. A ``stage`` is what runs while some figures are
measured: ``reads``, ``saves``, ``datasets``, ``submits`` and ``training``. ``turns`` measures in rounds, ``verdict``
judges, ``report`` tells, and ``command`` puts these together.
"""

"""The program run by jobs that index, verify and prepare datasets (``distroml.model.datasets.task_jobs``).

It needs no torch, and its ranks never communicate. Each rank divides the work into the same units (``lots``), processes
its share, and writes one result file per lot (``rank``). ``indexing``, ``verifying`` and ``preparing`` implement the
three tasks, and ``prefetch`` handles slow stores.
"""

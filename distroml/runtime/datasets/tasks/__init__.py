"""The program of the jobs that index, verify and prepare datasets (``distroml.model.datasets.task_jobs``). It needs no torch.

Ranks never talk to each other. Each cuts the work into the same ``lots``, takes its own, and leaves a file for each
(``rank``). ``indexing``, ``verifying`` and ``preparing`` are the three kinds of work; ``prefetch`` waits for stores.
"""

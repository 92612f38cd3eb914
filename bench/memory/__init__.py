"""``python -m bench memory``: what a worker needs, beside the manual's formula and beside torch's FSDP2.

``parts`` runs the jobs, ``formulas`` are the manual's, and ``gauge`` measures within a rank. Workload, adapter and peer are those of
``bench.strategies``.
"""

"""``python -m bench memory``: a worker's memory use, compared with the manual's formulas and with FSDP2.

``parts`` runs the jobs, ``formulas`` encodes the manual, and ``gauge`` measures inside a rank. The workload, adapter
and baseline come from ``bench.strategies``.
"""

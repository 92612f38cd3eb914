"""The placement of a run's sharded state on ranks, its versions, its memory footprint, and the cost of losing a rank.

These modules are pure, so the coordinator and the ranks reach the same conclusions.
"""

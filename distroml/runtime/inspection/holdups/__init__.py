"""Finds the ranks that keep the others waiting, from their stacks and collectives. Pure.

``standings`` interprets one rank's dumps, ``finding`` compares all ranks, and ``amending`` corrects a failure's cause.

The leader takes the stacks before it proposes the failure, and so before anything is killed. The incident stores only
the conclusion, which stays small for any number of ranks.
"""

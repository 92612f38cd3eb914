"""Finds the ranks that keep the others waiting, from their stacks and collectives. Pure.

``standings`` interprets one rank's dumps, ``finding`` compares all ranks, and ``amending`` corrects a failure's cause.
"""

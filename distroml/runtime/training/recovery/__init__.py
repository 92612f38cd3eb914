"""Restores a state among the ranks: who has which version, its transfer, and the vote by which pieces change together."""

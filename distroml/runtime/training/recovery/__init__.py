"""Pieces of a state among the ranks: who has which version, sending them, and the vote by which they change together."""

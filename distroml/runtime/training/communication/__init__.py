"""Rendezvous, process groups and collectives between the ranks of a run, independent of what the tensors mean."""

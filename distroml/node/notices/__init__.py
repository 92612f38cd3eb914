"""Termination notices of spot hosts, by signal, file or command."""

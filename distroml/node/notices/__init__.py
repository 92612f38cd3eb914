"""Termination notices of spot hosts, by signal, file or command, and the program that fetches a cloud's."""

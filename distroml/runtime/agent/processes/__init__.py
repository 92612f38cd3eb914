"""This node's worker processes: starting them, their limits and output, and their exits."""

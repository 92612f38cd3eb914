"""Finds the lines that only run with a GPU, and reports those that no test has run.

A coverage tool would miss most of them: they run in autograd's own threads, and in processes that are killed. A copy of
the checkout therefore gets a mark before each such statement, which sets a byte in a file that all processes map.
"""

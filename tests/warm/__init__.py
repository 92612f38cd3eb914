"""Nodes and forkservers for tests, without the wait for imports.

A node takes most of a second of CPU time to import its modules, and its forkserver (`distroml.runtime.worker.forkserver`) five
to import torch. Here a process has done that once, and forks what was asked for (`process`): the same module with the same
arguments, environment and descriptors. `client` asks it, and `node` is a node that has its forkserver forked.

The demo, chaos, benchmarks and one upgrade of `tests/compat/test_rolling.py` start everything as users do.
"""

"""Nodes and forkservers for tests, without the wait for imports.

A node takes most of a second of CPU time to import its modules, and its forkserver
(`distroml.runtime.worker.forkserver`) takes five seconds to import torch. A *warm process* (`process`) does these
imports once and forks on request. The child runs the same module, with the same arguments, environment and descriptors,
as a new interpreter would. `client` sends the requests, and `node` is a node that gets its forkserver this way.

The demo, chaos, benchmarks and one upgrade of `tests/compat/test_rolling.py` start everything as users do.
"""

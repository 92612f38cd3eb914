"""The agent's side of running each project's workers as a user of their own.

``settings`` says who that is, and ``sandboxes`` what such a worker sees. It sees no store: ``checkpoints`` and ``files`` copy
between the stores and its run's directory, and trust nothing that they find there. The system calls are in ``distroml.common.host``.
"""

"""The agent's side of running each project's workers as a separate Unix user.

``settings`` maps projects to users, and ``sandboxes`` defines what a worker can see. Workers cannot access any store:
``checkpoints`` and ``files`` copy between the stores and the run's directory, and treat that directory as untrusted.
The system calls are in ``distroml.common.host``.
"""

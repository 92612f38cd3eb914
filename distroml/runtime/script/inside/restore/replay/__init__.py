"""Replay, or recovery in place: surviving ranks wait while a replacement process (*newcomer*) catches up.

The ``controller`` calls the ``session``, and so does torch through ``hooks``. The session has a ``member`` for its
generations, a ``loop`` for its steps and a ``channel`` for each process group. See README.md for the design.
"""

"""A run's working directory: its submitted code, and directory snapshots of what its script writes.

Workers call ``working`` and ``code``; ``service`` is the agent's side. ``detection.saves``, ``agreement`` and ``merge``
contain the decision logic and do no I/O. ``storage.blobs`` transfers blobs between nodes, and ``script`` manages the
script's processes.

See README.md for the design.
"""

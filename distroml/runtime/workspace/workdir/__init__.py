"""The working directory of a run: its shipped code, and the moments of what its script writes.

``working`` and ``code`` are what a worker calls, ``service`` is the agent's side. ``saves``, ``agreement`` and ``merge`` decide,
and are pure. How blobs get from node to node belongs to ``storage.blobs``, the script's processes to ``script``.
"""

"""Recovery from memory: all ranks restart after a failure, and load memory snapshots that outlived them.

``loop`` implements ``distroml.steps``, and ``frameworks`` handles sharded models under ``--in-place``. Both drive a
``training``, in which ``state`` serializes the script's objects into blobs, and ``snapshots`` stores them in an
``arena`` as decided by ``plans`` and ``placement``. ``staging`` copies them there, and ``network`` to other nodes.
``keeper`` is the worker's side, and needs no torch. See docs/architecture/memory.md.
"""

"""``distroml.elastic``: a training loop in the user's script whose surviving ranks continue after a failure.

Each step is a transaction. It is committed once all ranks have finished it; otherwise it is rolled back to a memory
snapshot and repeated. All of this package runs in the script's process: ``run`` is the public API, ``member`` runs the
loop, and ``recovery`` stores and transfers the snapshot.

Collectives, codecs, sharded optimizers and state serialization are in ``training``. The connection to the worker is
``script.in_place.worker_link``.
"""

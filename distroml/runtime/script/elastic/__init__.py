"""``distroml.elastic``: a script's own loop whose survivors stay after a failure. All of it runs in the script's process.

Each step is a transaction. It counts once all ranks have ended it; otherwise it is rolled back to a
snapshot and repeated. ``run`` is what the script sees, ``member`` is the protocol, and ``recovery`` has the snapshot.
Collectives, codecs, sharded optimizers and the form of a state belong to ``training``, and the worker's end of the connection to
``script.survivors.relay``.
"""

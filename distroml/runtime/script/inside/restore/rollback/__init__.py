"""Rollback: after a failure, all ranks load a memory snapshot that has outlived them, and repeat the steps since.

A ``training`` is one rank's part in that. It turns the inventory into ``blobs``, which ``snapshots`` stores in
``arenas`` as decided by ``plans``. ``staging`` copies them there, and ``network`` to other nodes. ``pace`` says when,
``verification`` checks a resume, and ``files`` takes the script's files back with it. ``kept`` serves the state
directory, ``resizing`` another number of ranks, and ``warm`` spares the ranks their restart. See README.md for the design.
"""

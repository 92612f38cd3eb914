"""Recovery from memory: all ranks restart after a failure, and load memory snapshots that outlived them.

A script's own loops and ``frameworks``, which handles sharded models under ``--in-place``, both drive a
``training``, in which ``state`` serializes the script's objects into blobs, and ``snapshots`` stores them in an
``arena`` as decided by ``plans`` and ``placement``. ``staging`` copies them there, and ``network`` to other nodes.
``pace`` says when, and ``verification`` checks a resume. See README.md for the design.
"""

"""A run's kept state: the memory snapshots of a script, stored so that a later run can continue from them.

``format`` defines the files, ``folder`` reads, writes and deletes them, and ``lease`` keeps other runs out. Nothing here
needs torch. See docs/architecture/kept-state.md.
"""

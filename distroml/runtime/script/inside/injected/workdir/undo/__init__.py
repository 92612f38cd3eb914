"""The undo log, with which a script's files go back to the moment of a memory snapshot.

``recorder`` writes a change into the log before the script makes it, and ``rollback`` undoes it. Only scripts that take memory
snapshots load this package.
"""

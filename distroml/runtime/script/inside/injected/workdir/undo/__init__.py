"""The undo log, with which a script's files go back to the moment of a memory snapshot.

``recorder`` writes a change into the log before the script makes it, and ``rollback`` undoes it. Only scripts that take memory
snapshots load this package.

A destroyed file is kept as a hard link. One that may be open elsewhere is copied instead, so that it keeps its inode.
Appends need no entries, since each snapshot has the size and the end of every log.

Files go back at two times, because nobody knows before the ranks meet whether a snapshot will be used. Before the
script starts in an external folder, a worker undoes only an interrupted save that no snapshot has followed. Once the
snapshot is loaded, one rank for each file system undoes all later changes, newest first. Undoing a change twice does no
harm, so the next start finishes an interrupted rollback.
"""

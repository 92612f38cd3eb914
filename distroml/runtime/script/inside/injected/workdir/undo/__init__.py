"""The undo log, with which a script's own files go back to the moment of a memory snapshot.

``recorder`` writes a change into the log before the script makes it, and holds the old version within the bounds of ``recording.holding``.
``watches`` then adds a stamp of what the script has left, and ``tallies`` counts what it appends to logs. These are the proof on
which ``verdicts`` decides. ``rollback`` gathers the facts for that, ``moves`` acts, and ``aside`` keeps what is taken away. Where a
save stays, ``repeats`` lets the script do its steps again. For a script that refuses to overwrite its output, ``recording.fresh_view``
hides the run's own files from a second setup.

Files go back at two times, because nobody knows before the ranks meet whether a snapshot will be used. Before the
script starts in an external folder, a worker undoes only an interrupted save that no snapshot has followed. Once the
snapshot is loaded, one rank for each file system undoes all later changes. The next start finishes an interrupted rollback.
"""

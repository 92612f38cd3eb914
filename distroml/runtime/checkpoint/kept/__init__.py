"""A run's kept state: the memory snapshots of a script, stored so that a later run can continue from them.

``format`` defines the files, ``folder`` reads, writes and deletes them, and ``lease`` keeps other runs out. ``ownership``
chooses the one host that may list and delete, and ``sharing`` the writer of each pack. ``survey`` and ``verifying`` check
states, and ``ledger`` holds the notes about them. Nothing here needs torch.

A state directory has these files, where ``NAME`` consists of the run's number, the generation, the snapshot's number
and the step:

- ``states/NAME/rank-R-of-N``: the rank's index with a checksum, its outline, and its small blobs.
- ``packs/NAME/DIGEST``: larger blobs.
- ``runs/N.json``, ``runs/N.finished`` and ``runs/N.failed``: the run that has taken number N, and how it ended.
- ``runs/N.task-T``: run N was task T of a job array.
- ``runs/saved.json``: the last state that has been whole. It tells the hosts that a save has succeeded, and a later run
  whether a state was lost or its first write was killed.
- ``runs/NAME.pinned`` and ``runs/NAME.doomed``: the state must stay, or is being deleted.
- ``runs/branch.json``: the state that was copied here from another directory.
- ``runs/hosts/``: the file that a run's owner keeps rewriting.
- ``.hosts/RUN/``: a file for each host that has joined a run of several, and has not left it.
- ``.writers/NAME/``: the reservations of packs during a save.

Each file is written under a temporary name, synced, and then published. A host that holds the copy of a missing host's
ranks writes those too. Replicas share their packs, and a pack of the previous state is used again if most of it is
unchanged, so frozen weights are written once. A run that was only suspended finds the next run's number before it
publishes a rank file or deletes anything, and stops writing. A former owner likewise finds its successor.

Only the owner's file calls grow with the number of hosts. ``tests/sim/states`` counts them.
"""

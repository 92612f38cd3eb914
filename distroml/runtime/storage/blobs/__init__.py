"""Code and the files of scripts, by their contents, on the disks of several nodes or in a shared store.

``directory`` is one node's blobs, and all that a worker uses. The rest is the agent's: ``service`` brings trees here and
makes them durable, ``uploads`` takes code from clients, ``downloads`` gives files to them. ``sources`` says whom to ask,
``transfer.download`` moves and verifies bytes, ``wire`` and ``exchange`` carry them, ``shared_store`` keeps them outside of the
cluster. ``roots`` and ``garbage`` decide (purely) what is needed; ``transfer.repair`` and ``collector`` act on that.

Which files go into a tree, and how one is unpacked, is not known here: see ``client`` and ``workspace.workdir``.
"""

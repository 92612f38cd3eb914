"""Code and the files of scripts, by their contents, on the disks of several nodes or in a shared store.

``directory`` is one node's blobs, and all that a worker uses. The rest is the agent's: ``service`` fetches trees and
makes them durable, ``uploads`` takes code from clients, ``downloads`` gives files to them. ``sources`` decides whom to ask,
``transfer.download`` stores and verifies what ``peers.download`` reads, ``wire`` and ``exchange`` carry it, ``shared_store``
keeps blobs outside of the cluster. ``roots`` and ``garbage`` decide (purely) what is needed; ``transfer.repair`` and
``collector`` act on that.

Which files go into a tree, and how one is unpacked, is not known here: see ``client`` and ``workspace.workdir``.
"""

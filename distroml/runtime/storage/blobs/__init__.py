"""Content-addressed storage for code and scripts' files, replicated across nodes or in a shared store.

``local.directory`` holds one node's blobs and is the only module that workers use. The rest runs in the agent:

- ``service`` fetches trees and makes them durable.
- ``uploads`` receives code from clients, and ``downloads`` streams files to them.
- ``transfer`` finds, downloads, verifies and re-replicates blobs, using the messages in ``wire``.
- ``shared_store`` stores blobs outside the cluster.
- ``roots`` and ``local.garbage`` decide which blobs are needed, and ``collector`` deletes the others.

Building and unpacking trees is left to ``client`` and ``workspace.workdir``.

A *blob* is a file's contents, named by their hash. A *tree* maps paths to blobs, and is itself a blob. The log holds
only the hashes of trees, and a tree is durable before the log names it. A cluster's only voter replicates afterwards
instead, because the log already depends on that node alone.

A blob is verified on arrival and on every read. Presence checks compare only sizes, and nothing scrubs unread copies.
"""

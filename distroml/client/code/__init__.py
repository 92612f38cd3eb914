"""A directory as a package of code: what is ignored (``ignoring``), what is shipped
(``selection``), and its hashes (``package``).

``upload`` brings it to a node. How nodes keep it belongs to ``runtime.blobs``.
"""

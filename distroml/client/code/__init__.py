"""A directory as a package of code: what is ignored (``ignoring``), what is shipped
(``selection``), and its hashes (``package``). ``git`` adds its commit and uncommitted changes.

``paths`` and ``editable`` make a job use those files, not the ones that its user keeps editing.

``upload`` sends it to a node. How nodes keep it belongs to ``storage.blobs``.
"""

"""Packaging and upload of a directory of code.

``ignoring`` and ``selection`` choose the files, ``package`` hashes them, and ``git`` adds the commit and uncommitted
changes. ``paths`` and ``editable`` ensure that a job uses the uploaded files rather than the user's working copy.
``upload`` sends the package to a node, which stores it in ``storage.blobs``.
"""

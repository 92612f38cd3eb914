"""The ``.git`` that is uploaded with code, so that a job can ask git for its commit and its uncommitted changes.

``program`` runs git, ``checkout`` asks it about the user's repository, ``changes`` decides what of that belongs to the shipped
files, and ``shipping`` makes a repository of it, in git's ``formats``.
"""

"""The minimal ``.git`` that is uploaded with code, so that a job can query its commit and uncommitted changes.

``program`` runs git, ``checkout`` reads the user's repository, ``changes`` selects the parts that concern the uploaded
files, and ``shipping`` builds the repository using ``formats``.
"""

"""``distroml.submit``, ``distroml.sweep`` and ``Job``: submitting scripts and functions from programs and notebooks.

Logic shared with the command line, such as packaging and validation, belongs in ``client``.
"""

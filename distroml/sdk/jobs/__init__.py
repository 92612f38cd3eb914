"""``distroml.submit``, ``distroml.sweep`` and the ``Job`` that they give: scripts and functions from programs and notebooks.

What the command line does as well, such as packing and checking, belongs to ``client`` itself.
"""

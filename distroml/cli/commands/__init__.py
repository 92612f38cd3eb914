"""The ``distroml`` commands, one module per noun.

``cli.main`` imports only the module of the command that is run.
"""

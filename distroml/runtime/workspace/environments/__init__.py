"""The packages and secrets that a job's code runs with on a node.

How the code gets there belongs to ``workspace.workdir``, and the variables that tell a script its rank to ``script``.
"""

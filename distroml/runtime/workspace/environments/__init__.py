"""Building and caching of the Python environments in which jobs run on a node.

``workspace.workdir`` delivers the job's code, and ``script`` sets the variables that give a script its rank.
"""

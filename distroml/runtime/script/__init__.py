"""Users' own scripts as the ranks of a run: what they find in their environment, their processes,
and what they report.

A worker that runs a script stays while the script restarts; to the agent it is a worker like any
other. What knows how a training step works belongs to ``training``.
"""

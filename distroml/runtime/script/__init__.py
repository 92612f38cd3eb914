"""People's own scripts as the ranks of a run: what they find in their environment, their processes, and what they tell.

A worker that runs a script stays while that is started again and again; the agent sees one like any other. What knows how a
training step works belongs to ``training``.
"""

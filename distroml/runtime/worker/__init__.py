"""The life of one worker process: ``forkserver`` forks it, ``entry`` is its life, ``orders`` what it is told.

``membership`` is its place among the ranks, ``recovery`` gives a new rank the state of the
others. What is computed in it belongs to ``training``, its connection to the agent to ``control``.
"""

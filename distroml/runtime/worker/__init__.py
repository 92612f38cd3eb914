"""The worker process, from its fork to its exit.

``forkserver`` creates it, ``entry`` is its main loop, and ``orders`` holds the agent's commands. ``membership`` runs
one generation, and ``recovery`` gives a new rank the state of the others. The computation belongs to ``training``, and
the connection to the agent to ``control``.
"""

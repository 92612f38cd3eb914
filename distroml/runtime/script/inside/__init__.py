"""The code that runs in a script's own process. Each folder imports only those after it.

``fronts`` find the training loop, and the ``controller`` follows the run's plan. ``restore`` has the two ways to get
a state back, which share ``groups`` and ``state``. ``injected`` is loaded into every script, and the others report to
the worker through it, with ``log`` and ``rehearsal``. ``elastic`` is frozen, and has its own recovery.
"""

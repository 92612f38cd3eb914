"""What is computed in a worker's process: the step loop, what user code may call, and what must come out the same.

``loop.run_state`` and ``loop.training`` take the steps, ``adapter.base`` is what a user may replace, ``dist`` what user code is given. The
process itself, its orders and its place among the ranks belong to ``worker``.
"""

"""The protocol between an agent and its workers: neither side's decisions, and never torch.

``framing``, ``messages`` and ``forkserver_messages`` define it, ``worker_side`` is the worker's end, and ``barrier``
is where ranks meet. What an agent does about a message belongs to ``agent``, what a worker does to ``worker``.
"""

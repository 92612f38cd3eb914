"""What an agent and its workers say to each other, and how: neither side's decisions, and never torch.

``framing``, ``messages`` and ``forkserver_messages`` are the protocol; ``link``, ``console``, ``worker_side.final_message``, ``worker_side.barriers``
and ``worker_side.file_requests`` are the worker's end of it, ``barrier`` is where its ranks meet. What an agent does
about a message belongs to ``agent``, what a worker does to ``worker``.
"""

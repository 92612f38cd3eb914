"""The protocol between an agent and its workers. This package never imports torch.

``framing``, ``messages`` and ``forkserver_messages`` define the protocol, ``worker_side`` is the worker's end of it,
and ``barrier`` synchronizes ranks. The logic that reacts to messages belongs in ``agent`` and ``worker``.
"""

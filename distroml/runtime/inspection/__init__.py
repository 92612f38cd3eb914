"""Inspecting a running job from any node: the stacks of its ranks, and commands that run beside them.

``cluster`` is what the API calls. It reaches the node of a rank through ``exchange``, where ``local_stacks`` and ``sessions`` respond.
"""

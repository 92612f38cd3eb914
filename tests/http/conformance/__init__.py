"""Schemathesis against the description of a real node. A longer run: ``python -m tests.http.conformance --help``.

Nothing that is generated takes effect outside of the node. It has no slots, so no job runs. ``hooks`` replaces stores
and receivers of webhooks before a request is sent. And ``fenced_node`` cannot connect or start a process.
"""

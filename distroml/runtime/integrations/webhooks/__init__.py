"""Delivery of webhook notifications.

``destinations`` checks URLs, ``message`` builds and signs bodies, ``posting`` sends one request, and ``notifier`` is
the leader's loop. The notifications themselves are created in ``consensus.handlers.webhooks``.
"""

"""Sending notifications to webhooks: where they may go (``destinations``), what they say (``message``), one request
(``posting``), and the leader's loop (``notifier``). Which ones there are is decided in ``consensus.handlers.webhooks``.
"""

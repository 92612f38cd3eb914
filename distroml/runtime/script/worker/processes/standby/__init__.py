"""The processes that a worker keeps ready to take over from its script."""

"""The evidence that a worker gathers about the end of its script. ``witness`` puts it together."""

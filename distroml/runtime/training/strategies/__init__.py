"""How ranks share a model and its state. ``registry`` lists the strategies; their interface is ``loop.strategy``."""

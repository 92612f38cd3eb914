"""Makes the node's DistroML and its dependencies importable in another interpreter, without modifying it."""

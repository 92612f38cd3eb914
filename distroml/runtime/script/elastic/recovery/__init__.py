"""How the ranks of an elastic script agree on a state after a failure, and transfer it."""

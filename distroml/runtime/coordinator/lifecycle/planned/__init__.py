"""The changes to a running job that no failure causes: moves, growth and spares. Pure."""

"""The types of Python environments, one per module. ``venvs`` chooses among them."""

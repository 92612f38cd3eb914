"""How ranks share a model and its state: ``strategy`` is the interface, ``registry`` the list, each other file one strategy."""

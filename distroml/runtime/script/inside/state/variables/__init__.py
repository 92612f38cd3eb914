"""Script state that no framework knows about: attributes, globals, closures and local variables."""

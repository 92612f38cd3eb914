"""What a script keeps between steps that no framework knows of: attributes, globals, closures and local variables."""

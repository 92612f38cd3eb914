"""Support for running users' own scripts as ranks. Each folder is the code of one process.

``worker`` starts the script, watches it, and stays alive while it restarts. ``inside`` runs in the script's process.
Code that knows how an adapter's training step works belongs in ``training``.

See README.md for the design.
"""

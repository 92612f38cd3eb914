"""The transitions of a run: starting, resizing, migrating, pausing, failing and completing. Pure."""

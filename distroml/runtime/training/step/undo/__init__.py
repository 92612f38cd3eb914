"""Rolling back a step: the undo log, and the copy of what the step started from."""

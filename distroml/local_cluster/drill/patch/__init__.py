"""The patch that marks a script's own loops: where it goes, its text, and whether a run has proved it."""

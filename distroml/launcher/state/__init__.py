"""``--state-dir``: whether a run may continue from a directory, and when this host writes its part of the state there."""

"""Applies a job's settings to a run that it continues, and warns about settings that have no effect."""

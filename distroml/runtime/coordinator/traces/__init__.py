"""The spans of jobs and of incidents, derived from the replicated state."""

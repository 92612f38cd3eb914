"""Records of a job's history and of how its time was spent."""

"""Makes a job's settings count: it applies them to a run that the job continues, and names those that have no effect."""

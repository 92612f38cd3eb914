"""The packages and secrets that a job's code runs with."""

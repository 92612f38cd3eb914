"""The workspace in which a job's code runs: working directory, packages, secrets and Unix user."""

"""What a job's code runs in: its working directory, packages, secrets and Unix user."""

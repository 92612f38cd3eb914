"""The connections over which the ranks plan and copy memory snapshots, apart from the script's process groups."""

"""The programs of the jobs that index, verify and prepare datasets."""

"""Assigns a dataset's files to splits and subsets."""

"""Builds a dataset's index: plan the files, scan them on any number of hosts, and merge the results."""

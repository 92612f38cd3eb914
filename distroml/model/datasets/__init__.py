"""Registered datasets, and the tasks that index, verify and prepare them."""

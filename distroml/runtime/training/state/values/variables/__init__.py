"""Inspects the variables that the user's objects hold, without running any user code."""

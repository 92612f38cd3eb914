"""Brings a script's files back to the moment of the snapshot from which it resumes."""

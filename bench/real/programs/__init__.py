"""The measured programs, which all write the same stamps. Submitted programs must not import ``bench``."""

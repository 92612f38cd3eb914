"""Ranks that hold the same weights or optimizer state compare them, and find out whose were corrupt."""

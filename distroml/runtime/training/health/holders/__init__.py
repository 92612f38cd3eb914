"""Detects corrupt weights or optimizer state by comparing the copies that several ranks hold."""

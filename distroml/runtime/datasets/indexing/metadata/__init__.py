"""Joins ``metadata.csv`` and similar files to images and audio."""

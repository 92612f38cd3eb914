"""Datasets in S3, read by range requests."""

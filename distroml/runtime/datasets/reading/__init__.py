"""Reads samples and batches from an indexed dataset, prefetching chunks in the order in which they are needed."""

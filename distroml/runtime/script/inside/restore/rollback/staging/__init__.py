"""Copies a rank's tensors into its arena, from a device without making the script wait before its next update."""

"""Turns a rank's inventory into content-addressed blobs, and back. ``tensors`` does that, with the help of the others."""

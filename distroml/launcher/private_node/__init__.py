"""The private node that a launcher starts for itself, and the cleanup of its processes and files."""

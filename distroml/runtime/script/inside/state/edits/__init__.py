"""What has changed in a script since its snapshot, and which of the script's values and lines that explains."""

"""Script-side support for a working directory that may be a mount, external, or spread over nodes."""

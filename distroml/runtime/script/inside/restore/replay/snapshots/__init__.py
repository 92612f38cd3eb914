"""A rank's state at a step boundary: finding it, copying it, and restoring it in a replacement process."""

"""What a rank has at the top of a step: finding it, copying it, and giving it to a new process."""

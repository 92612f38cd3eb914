"""The process groups that can detach from the other ranks, and what they answer with then."""

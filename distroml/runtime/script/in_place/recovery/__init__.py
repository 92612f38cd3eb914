"""What ranks that have just met decide, and what they send each other."""

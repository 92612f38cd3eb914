"""What a script's process reveals about itself, as evidence for a verdict on a failure or a warning."""

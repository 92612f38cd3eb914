"""Human-readable previews of a dataset's samples, decoded in a separate process."""

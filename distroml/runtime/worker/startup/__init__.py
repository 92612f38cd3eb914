"""What makes a worker start quickly: preloading in the forkserver, forking ahead of time, and help for large models."""

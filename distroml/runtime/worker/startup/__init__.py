"""What makes a worker start quickly: preloading in the forkserver, and forking ahead of time."""

"""How a worker starts: preloading in the forkserver, forking ahead of time, help for large models, and the job's settings."""

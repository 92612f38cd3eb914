"""Code shared by the framework integrations: hooks, replayable loaders, and script variables."""

"""Recovery for elastic scripts: storing the state, and transferring it between ranks after a failure."""

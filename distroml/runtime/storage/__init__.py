"""Storage that checkpoints, code and datasets share: object stores, blobs and replica placement."""

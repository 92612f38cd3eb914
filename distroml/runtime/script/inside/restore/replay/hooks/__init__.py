"""The hooks into torch's process groups and DDP that enable recovery in place."""

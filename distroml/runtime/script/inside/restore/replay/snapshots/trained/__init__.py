"""The large part of a snapshot: trained weights and the optimizers' state, either as copies or as the script's live tensors."""

"""Recovers the training state from surviving ranks: status exchange, transfers, and the vote before updates."""

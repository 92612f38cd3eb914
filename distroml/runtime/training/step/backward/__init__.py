"""What happens inside ``dist.backward``: loss scaling, gradient accumulation and the exchange between ranks."""

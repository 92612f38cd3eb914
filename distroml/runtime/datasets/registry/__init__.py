"""What nodes do for registered datasets: finish their registration, and keep their indexes."""

"""The benchmarks behind the README's numbers: a pretrained model, and hosts connected by a slow link."""

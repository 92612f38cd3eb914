"""The ranks of a run as one group: how they find each other and exchange tensors, whatever the tensors mean."""

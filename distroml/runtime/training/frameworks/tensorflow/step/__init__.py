"""What ``model.train_step`` computes, as graphs that keep no state, in a form that adds up over the parts of a batch."""

"""The speed and the loss of training with differential privacy."""

"""The first half of a step: the loss and its gradients, on workers and micro-batches."""

"""A whole training script with the Trainer, with Keras, and with loops by hand."""

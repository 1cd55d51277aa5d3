"""The layout of a training state: which devices and which memory hold each array."""

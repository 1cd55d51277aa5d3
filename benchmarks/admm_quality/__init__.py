"""The validation loss of ``consensus_admm`` with its defaults, compared with local SGD."""

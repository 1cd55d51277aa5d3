"""``make_step``: from a loss and an Optax chain to one compiled step. Begin with ``make``."""

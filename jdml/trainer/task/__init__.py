"""The user's model, loss and optimizer, as a ``Task``. Begin with ``task``."""

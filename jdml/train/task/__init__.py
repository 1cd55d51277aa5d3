"""Converts the user's model, loss and optimizer into a ``Task``. Start reading at ``task``."""

"""The one training state of a ``Trainer``. Begin with ``owner``."""

"""``Trainer.verify`` and ``Trainer.find_nan``. Begin with ``verify`` and ``nans``."""

"""The categories of jdml's warnings. ``import jdml`` exports them without importing JAX."""


class JdmlWarning(UserWarning):
    """The base class of jdml's warning categories, for ``warnings.filterwarnings``."""


class ResultWarning(JdmlWarning):
    """The result may differ from that of a single device, or from what the program intends."""


class NumericalWarning(JdmlWarning):
    """Values are not finite, overflow, are rounded to zero, or diverge."""


class PerformanceWarning(JdmlWarning):
    """The result is correct, but may take more time or memory than expected."""


class NoEffectWarning(JdmlWarning):
    """An option, a weight or an entry of the batch has no effect."""


class PrivacyWarning(JdmlWarning):
    """Weights have lost their privacy guarantee, or others can read a private run."""


class CheckpointWarning(JdmlWarning):
    """A checkpoint is damaged, or something is not saved or restored as it was given."""


class WeightsWarning(JdmlWarning):
    """A model that is loaded or exported may be incomplete or wrong."""


class DataWarning(JdmlWarning):
    """Part of the data is not used, although no argument asked for that."""

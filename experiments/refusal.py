"""The error with which the experiments' common code refuses an input."""

from jdml.recipes.options import USAGE_ERROR


class RefusalError(ValueError):
    """An error that a user can correct; an experiment prints its line without a traceback."""

    exit_status = USAGE_ERROR

"""Exceptions raised by a worker's calls to the parameter server."""


class PaceError(RuntimeError):
    """Base class: the server cannot answer; the message names the worker and the reason."""


class StaleTimeout(PaceError):
    """Other workers did not reach the staleness bound before the timeout."""


class Evicted(PaceError):
    """The worker is not a member: it was evicted or replaced, or never registered."""


class Closed(PaceError):
    """The server was closed."""


class NotFinite(PaceError, ArithmeticError):
    """An update has NaN or infinite values; the parameters are as they were before it."""


class Unreachable(PaceError):
    """A server did not answer before the timeout."""


class NotRestored(PaceError):
    """A server was restarted and has not recovered its state yet; callers must retry."""

"""Communication between workers: compression, collectives, graphs, asynchronous training.

Most programs need only a codec of :mod:`jdml.communicate.codecs`, and perhaps
:func:`error_feedback` around it. :mod:`jdml.communicate.topology` has the graphs for gossip, and
:mod:`jdml.communicate.pace` has asynchronous training.
"""

from jdml.communicate import branch, codecs, topology
from jdml.communicate.collectives import all_gather, all_reduce_mean, reduce_scatter_mean
from jdml.communicate.cost import Cost, Link, collective_cost
from jdml.communicate.error_feedback import ErrorFeedback, error_feedback
from jdml.communicate.exchange import exchange_mean, init_exchange
from jdml.communicate.frequency import delayed, post_local
from jdml.communicate.fsdp import compress_fsdp
from jdml.communicate.step_units import in_step_units
from jdml.communicate.wire import Wire, mark_varying, note_new_params, on_shards

__all__ = [
    # Around an exchange
    "error_feedback",
    "in_step_units",
    "delayed",
    "post_local",
    # For FSDP
    "compress_fsdp",
    # Collectives
    "all_reduce_mean",
    "all_gather",
    "reduce_scatter_mean",
    # Their cost
    "collective_cost",
    "Link",
    # For a method of your own
    "exchange_mean",
    "init_exchange",
    "Wire",
    "on_shards",
    "mark_varying",
    "note_new_params",
    # Exchanges in some steps only
    "branch",
    # Not in the reference: types of arguments and results, errors, and what pages mention
    "codecs",
    "topology",
    "Cost",
    "ErrorFeedback",
]

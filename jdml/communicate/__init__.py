"""Communication between workers: compression, collectives, graphs, asynchronous training."""

from jdml import _moved
from jdml.communicate import codecs as codecs
from jdml.communicate import topology as topology
from jdml.communicate.collectives import all_gather as all_gather
from jdml.communicate.collectives import all_reduce_mean as all_reduce_mean
from jdml.communicate.collectives import all_to_all as all_to_all
from jdml.communicate.collectives import broadcast as broadcast
from jdml.communicate.collectives import reduce_scatter_mean as reduce_scatter_mean
from jdml.communicate.cost import Cost as Cost
from jdml.communicate.cost import Link as Link
from jdml.communicate.cost import collective_cost as collective_cost
from jdml.communicate.error_feedback import ErrorFeedback as ErrorFeedback
from jdml.communicate.error_feedback import error_feedback as error_feedback
from jdml.communicate.step_units import in_step_units as in_step_units
from jdml.communicate.wire import Wire as Wire
from jdml.communicate.wire import mark_varying as mark_varying
from jdml.communicate.wire import on_shards as on_shards
from jdml.communicate.wire import varies as varies

_moved.attach(__name__)

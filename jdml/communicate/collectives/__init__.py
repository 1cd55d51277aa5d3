"""Collectives over a mesh axis with optional compression, built on those of ``jax.lax``."""

from jdml.communicate.collectives.all_reduce import all_reduce_mean as all_reduce_mean
from jdml.communicate.collectives.gather_scatter import all_gather as all_gather
from jdml.communicate.collectives.gather_scatter import all_to_all as all_to_all
from jdml.communicate.collectives.gather_scatter import reduce_scatter_mean as reduce_scatter_mean

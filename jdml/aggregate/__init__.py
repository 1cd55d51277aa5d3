"""Aggregation: distributed training algorithms, as Optax transformations over a mesh axis.

Put one into the optimizer that you give to the Trainer. The replicas along its axis are then
*workers*, and the method decides what they exchange::

    # int8 all-reduce of the gradients, in every step
    optax.chain(mean_gradients("data", int8()), optax.adam(3e-3))
    # local SGD: the mean of the weights, once in eight steps
    optax.chain(optax.adam(3e-3), average_params("data", every=8))
    # ADMM consensus, once in eight steps
    consensus_admm(optax.adam(3e-3), "data", every=8)

Codecs such as ``int8()`` come from :mod:`jdml.communicate.codecs`.

docs/reference/glossary.md defines worker, method, round, codec, anchor and change. ``wire`` is the
context that the training step passes to a method's ``update``, with its PRNG key and the
parameters' specs.
"""

from typing import TYPE_CHECKING

from jdml._on_demand import import_on_demand

if TYPE_CHECKING:
    from jdml.aggregate.adasum import adasum
    from jdml.aggregate.average_params import average_params
    from jdml.aggregate.backup_workers import backup_workers
    from jdml.aggregate.bmuf import bmuf
    from jdml.aggregate.choco import choco
    from jdml.aggregate.consensus_admm import consensus_admm
    from jdml.aggregate.description import MethodDescription, Resume, described
    from jdml.aggregate.dgc import dgc
    from jdml.aggregate.distill_ensemble import DistillEnsemble, distill_ensemble
    from jdml.aggregate.elastic_average import elastic_average
    from jdml.aggregate.ensemble import ensemble
    from jdml.aggregate.gossip import consensus_distance, gossip
    from jdml.aggregate.independent_subnets import independent_subnets
    from jdml.aggregate.mean_gradients import mean_gradients
    from jdml.aggregate.one_bit_adam import one_bit_adam
    from jdml.aggregate.parameter_server import parameter_server
    from jdml.aggregate.per_worker import per_worker
    from jdml.aggregate.proximal import (
        prox_box,
        prox_elastic_net,
        prox_l1,
        prox_l2,
        prox_non_negative,
    )
    from jdml.aggregate.push_sum import push_sum
    from jdml.aggregate.sparse_loco import sparse_loco
    from jdml.aggregate.streaming_diloco import streaming_diloco
    from jdml.aggregate.vote import vote
    from jdml.aggregate.zero_one_adam import zero_one_adam

__all__ = [
    # An exchange in every step
    "mean_gradients",
    "parameter_server",
    "backup_workers",
    "dgc",
    "one_bit_adam",
    "zero_one_adam",
    "adasum",
    "per_worker",
    # Local steps between exchanges
    "average_params",
    "streaming_diloco",
    "sparse_loco",
    "bmuf",
    "elastic_average",
    "consensus_admm",
    "prox_l1",
    "prox_l2",
    "prox_elastic_net",
    "prox_box",
    "prox_non_negative",
    "independent_subnets",
    # Exchanges with neighbors
    "gossip",
    "choco",
    "push_sum",
    # Ensembles
    "ensemble",
    "vote",
    "distill_ensemble",
    "DistillEnsemble",
    # Your own method
    "described",
    "MethodDescription",
    "Resume",
    # Not in the reference: types of arguments and results, errors, and what pages mention
    "consensus_distance",
]

import_on_demand(__name__)

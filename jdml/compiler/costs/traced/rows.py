"""The collectives over ``seq`` in a forward pass, if that axis shards the rows of images."""

from collections.abc import Callable
from dataclasses import replace

from jdml.compiler.analysis.graph import GraphArray
from jdml.compiler.costs.exchange import Transfer, sum_transfers
from jdml.compiler.gradient_passes.auto_sharding.spatial_dims import SpatialDims
from jdml.compiler.gradient_passes.auto_sharding.spatial_exchanges import list_row_exchanges

_TRANSFERS = {
    # A device exchanges halos with both neighbors.
    "halo": Transfer("halos", "seq", 0, times=2, pattern="neighbour"),
    "sum": Transfer("sums over the rows", "seq", 0),
    "all-to-all": Transfer("rows for another dim", "seq", 0, pattern="all-to-all"),
    "gather": Transfer("gathered rows", "seq", 0),
}


def list_row_transfers(
    rows: SpatialDims, num_batch_shards: int, count_shard_bytes: Callable[[GraphArray], float]
) -> list[Transfer]:
    """Returns one transfer for each kind of exchange in the loss."""
    transfers = []
    for exchange in list_row_exchanges(rows, num_batch_shards):
        sent_bytes = exchange.factor * count_shard_bytes(exchange.array)
        transfer = replace(_TRANSFERS[exchange.kind], sent_bytes=sent_bytes)
        transfers.append((transfer, exchange.repeats))
    return sum_transfers(transfers)

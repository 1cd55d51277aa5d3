"""The collectives over ``seq`` in a forward pass, apart from those of fused attention."""

from collections.abc import Callable, Iterable
from dataclasses import replace

from jdml.compiler.analysis.graph import GraphArray
from jdml.compiler.costs.exchange import Transfer, sum_transfers
from jdml.compiler.gradient_passes.auto_sharding.positions.exchanges import Exchange, count_repeats

_TRANSFERS = {
    "sum": Transfer("sums over the positions", "seq", 0),
    # A device exchanges halos with both neighbors.
    "halo": Transfer("halos", "seq", 0, times=2, pattern="neighbour"),
    "prefix": Transfer("totals of the shards", "seq", 0),
    "all-to-all": Transfer("positions for another dim", "seq", 0, pattern="all-to-all"),
    "gather": Transfer("gathered positions", "seq", 0),
}


def list_position_transfers(
    exchanges: Iterable[Exchange], count_shard_bytes: Callable[[GraphArray], float]
) -> list[Transfer]:
    """Returns one transfer for each kind of exchange."""
    transfers = []
    for exchange in exchanges:
        sent_bytes = exchange.factor * count_shard_bytes(exchange.array)
        transfer = replace(_TRANSFERS[exchange.kind], sent_bytes=sent_bytes)
        transfers.append((transfer, count_repeats(exchange.node)))
    return sum_transfers(transfers)

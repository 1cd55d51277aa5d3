"""Estimates the traffic, storage and disk space that a job of islands needs.

The estimates use only the shapes of the weights and a short probe of the link. They are per sweep:
each island uploads its change, and downloads either the other changes or their merged result. Every
few sweeps, one island also stores a snapshot of the global model.
"""

from collections.abc import Sequence
from typing import NamedTuple

import jax

from jdml.islands.encoding.vectors import LARGEST_IN_MEMORY
from jdml.islands.job import Job
from jdml.islands.protocol.archive import sweeps_apart
from jdml.islands.store import TRANSFERS
from jdml.islands.store.link import Link
from jdml.runtime.wording import format_bytes

SMALL_REQUESTS = 30
"""The approximate number of metadata requests per round: offers, polls, records and heartbeats."""

# The sequential requests of a round: writing, listing and reading the offer (which announces a
# change), writing the record, a poll, and the digest.
_WAITS_OF_A_ROUND = 6


class Costs(NamedTuple):
    """The costs of a sweep in which all islands deliver; the first four are per island.

    Attributes:
      up, down: The bytes of changes and of the merged change.
      transfers: The requests that move them.
      models: The bytes of stored models that an island uploads besides.
      store: The peak size of the store in bytes, without ``keep_all``.
    """

    up: float
    down: float
    transfers: float
    models: float
    store: float

    def seconds(self, link: Link) -> float:
        """The time of the requests, without encoding and merging."""
        waits = _WAITS_OF_A_ROUND + self.transfers / TRANSFERS  # TRANSFERS run in parallel
        return self.up / link.up + self.down / link.down + waits * link.latency


def costs_of(job: Job, num_islands: int, anchor_every: int | None = None) -> Costs:
    """Returns the costs for ``num_islands``, with a snapshot every ``anchor_every`` sweeps."""
    change_bytes, num_parts = job.change_bytes, len(job.parts)
    # From a folder an island reads its own change back, instead of keeping it.
    num_fetched = num_islands if job.store.is_local else num_islands - 1
    up = 1.0 * change_bytes
    down = 1.0 * num_fetched * change_bytes
    transfers = 1.0 + num_fetched  # per part; each part of a change is one object in the store
    merged_bytes = 0
    # In a sharded merge, an island merges 1 / num_islands of the parts and fetches the rest.
    if job.is_sharded(num_islands, num_parts):
        merged_bytes = job.merged_bytes
        up += merged_bytes / num_islands
        down = (down + (num_islands - 1) * merged_bytes) / num_islands
        transfers = 2 + num_fetched / num_islands
    snapshot_interval = anchor_every or sweeps_apart(job, num_islands)
    model_bytes = 4 * job.rule.num_vectors * job.layout.size
    # Two models and the rounds after the older one stay until a third is complete.
    store = 3 * model_bytes + (2 * snapshot_interval + 1) * (
        num_islands * change_bytes + merged_bytes
    )
    return Costs(
        up, down, transfers * num_parts, model_bytes / snapshot_interval / num_islands, store
    )


def island_disk(job: Job) -> int:
    """Returns the peak bytes of an island's temporary files; 0 if its vectors stay in memory.

    It has up to five global models (being computed, newest, in training, due to be stored, being
    stored), five copies of its own weights for a change and for the steps taken while it is in
    flight, two of their compression error, and the encoded changes of three islands.
    """
    vector = 4 * job.layout.size
    if vector <= LARGEST_IN_MEMORY:
        return 0
    return (5 * job.rule.num_vectors + 7) * vector + 3 * job.change_bytes


def cost_lines(
    job: Job, counts: Sequence[int], link: Link | None, anchor_every: int | None
) -> list[str]:
    """A table of the costs with these numbers of islands, the island's disk, and its link."""
    rows = [
        ["islands", "up", "down", "requests", "store", "shortest sweep" if link is not None else ""]
    ]
    for count in counts:
        x = costs_of(job, count, anchor_every)
        # With keep_all the store has no peak size, so show its growth per sweep.
        kept = f"+{format_bytes(count * (x.up + x.models))}" if job.spec["keep_all"] else None
        sizes = [format_bytes(x.up), format_bytes(x.down), f"{x.transfers + SMALL_REQUESTS:,.0f}"]
        seconds = f"{float(f'{x.seconds(link):.2g}'):g} s" if link else ""
        rows.append([str(count), *sizes, kept or format_bytes(x.store), seconds])
    table = ["".join(f"{x:>11}" for x in row[:-1]) + f"{row[-1]:>16}".rstrip() for row in rows]
    disk, model = island_disk(job), 4 * job.rule.num_vectors * job.layout.size
    notes = [
        f"A stored model has up to {format_bytes(model)}; an island that joins later downloads "
        "one.",
        f"This island needs up to {format_bytes(disk)} of disk beside its checkpoints"
        f"{', on its hosts together' * (jax.process_count() > 1)}."
        if disk
        else "This island needs no disk beside its checkpoints.",
    ]
    if link is not None:
        notes.append(
            f"Its link: {8e-6 * link.up:,.1f} Mbit/s up, {8e-6 * link.down:,.1f} down, "
            f"{1e3 * link.latency:,.0f} ms per request."
        )
    return [
        "Cost per island of exchanging all weights once, and the size of the store:",
        *table,
        " ".join(notes),
    ]

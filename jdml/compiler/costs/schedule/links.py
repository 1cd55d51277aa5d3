"""Estimates the time of one collective, or of one copy between a GPU and its host.

Collectives are taken to be ideally hierarchical: the GPUs of a node divide the transfer between
nodes, and exchange the rest within the node at the same time.
"""

import dataclasses
from collections.abc import Sequence

import numpy as np

from jdml.compiler.costs.schedule.kernels import iter_nested
from jdml.compiler.costs.schedule.memory_traffic import count_moved_bytes
from jdml.compiler.costs.schedule.rates import COLLECTIVE_SECONDS, Rates
from jdml.compiler.costs.schedule.step_time import HOST_COPY, Communication
from jdml.sharding import Collective
from jdml.sharding.programs import hlo
from jdml.sharding.programs.replica_groups import DeviceGroups

OVERFLOW_BRANCH_NAME = "experts_overflow"
"""The conditional of the further rounds that jdml's experts need if the router is unbalanced."""

_HOST_MEMORY = "S(5)"  # HLO's mark for an array in the host's memory space


class Links:
    """Prices the communication of one program.

    Args:
      listed: The program's collectives.
      nodes: The node of each device, in the numbering of ``Collective.groups``.
    """

    def __init__(self, listed: Sequence[Collective], nodes: Sequence[int], rates: Rates) -> None:
        self._collectives = {collective.name: collective for collective in listed}
        self._has_own_experts = any(OVERFLOW_BRANCH_NAME in dict(x.branches) for x in listed)
        self._nodes = np.asarray(nodes)
        self._rates = rates
        self._node_counts: dict[DeviceGroups, int] = {}

    def price(self, frame: hlo.CallFrame, instruction: hlo.Instruction) -> list[Communication]:
        """Returns one run of each collective or host copy in an instruction; a kernel has none."""
        priced = []
        for inner_frame, inner in iter_nested(frame, instruction):
            if inner.name in self._collectives:
                priced.append(self._price_collective(inner_frame, inner))
        types = (instruction.type, *(frame.look_up(name).type for name in instruction.operands))
        if not priced and any(_HOST_MEMORY in type_text for type_text in types):
            size = count_moved_bytes(frame, instruction) // 2  # Each byte is read and written.
            priced.append(Communication(instruction.name, HOST_COPY, size, size / self._rates.host))
        return priced

    def _price_collective(self, frame: hlo.CallFrame, site: hlo.Instruction) -> Communication:
        collective, rates = self._collectives[site.name], self._rates
        kind = collective.kind
        if kind == "ragged-all-to-all":
            output_bytes = frame.look_up(site.operands[1]).num_bytes
            collective = self._without_empty_slots(collective, output_bytes)
        between_bytes = collective.sent_bytes * self._get_fraction_between_nodes(collective)
        within_bytes = collective.sent_bytes - between_bytes
        seconds = max(within_bytes / rates.within_node, between_bytes / rates.between_nodes)
        return Communication(
            name=site.name,
            kind=kind,
            size=collective.whole_bytes,
            seconds=seconds + COLLECTIVE_SECONDS if collective.group_size > 1 else 0.0,
            source=site.source,
            axes=collective.axes or (),
            group_size=collective.group_size,
            bytes_within_nodes=within_bytes,
            bytes_between_nodes=between_bytes,
        )

    def _get_fraction_between_nodes(self, collective: Collective) -> float:
        size = collective.group_size
        if size == 1:
            return 0.0
        num_nodes = self._count_nodes(collective.groups)
        if collective.kind == "collective-permute":
            return float(num_nodes > 1)
        if collective.kind == "all-to-all":  # Every peer gets different data.
            return (size - size / num_nodes) / (size - 1)
        return (num_nodes - 1) / (size - 1)  # the fraction of a ring's hops that change the node

    def _count_nodes(self, groups: DeviceGroups) -> int:
        """Returns the most nodes that one group spans. A step uses a few groups many times."""
        if groups not in self._node_counts:
            counts = (len(set(self._nodes[list(group)].tolist())) for group in groups)
            self._node_counts[groups] = max(counts)
        return self._node_counts[groups]

    def _without_empty_slots(self, ragged: Collective, output_bytes: int) -> Collective:
        """Returns an all-to-all with the traffic of a ragged one whose smaller buffer is full.

        In ``jdml.kernels.experts.placed``, two ragged all-to-alls together move each row once. One
        connects the rows with blocks of 1.25 slots per row, and the other with overflow blocks of
        0.25. The first is charged for all rows. If the experts span nodes, XLA enlarges the
        buffers, and the bytes within nodes are too high.
        """
        smaller, larger = sorted((ragged.payload_bytes, output_bytes))
        # The ratio of the buffers is 1.25 for the first, and 4 for the overflow.
        is_overflow = self._has_own_experts and larger > 2 * smaller
        sent_bytes = 0 if is_overflow else smaller
        return dataclasses.replace(ragged, kind="all-to-all", operand_bytes=(sent_bytes,))

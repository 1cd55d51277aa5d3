"""The order of each stage's operations: GPipe, 1F1B, interleaved 1F1B and zero-bubble (ZB-H1).

A model of L layers is split into ``num_stages × chunks`` consecutive segments. Stage s holds
segments ``s, num_stages + s, 2 num_stages + s, …``, its chunks. For every micro-batch and chunk a
stage runs these operations:

- ``F``: the forward pass of the chunk.
- ``B``: the backward pass of the chunk. If the schedule splits the backward pass, B computes only
  the gradient of the chunk's input.
- ``W``: the gradient of the chunk's parameters, if the schedule splits the backward pass. No other
  operation depends on it.

An ``F`` depends on the ``F`` of the previous segment, a ``B`` on its own ``F`` and the ``B`` of the
next segment, and a ``W`` on its own ``B``. A schedule fixes only the *order* of each stage's
operations. :func:`assign_times` computes their start and end times for given durations; with
durations of 1, these times are the time steps (ticks) of the compiled program.

In the formulas below, S is the number of stages and M the number of micro-batches.
"""

import itertools
from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import ClassVar, Literal, NamedTuple

from jdml._checks import check_number

OpKind = Literal["F", "B", "W"]


class Op(NamedTuple):
    """One operation of a stage, on one micro-batch and one of the stage's chunks."""

    kind: OpKind
    micro_batch: int
    chunk: int = 0


StageOrders = list[list[Op]]
"""``orders[stage]``: the stage's operations in the order in which they run."""


class TimedOp(NamedTuple):
    """An operation with its start and end times."""

    op: Op
    start: float
    end: float


@dataclass(frozen=True)
class Schedule(ABC):
    """Base class of the schedules; equal schedules share compiled programs.

    Attributes:
      chunks: Number of segments of the model on each stage.
      splits_backward: Whether the gradients of the parameters are separate operations (``W``).
    """

    chunks: int = 1
    splits_backward: ClassVar[bool] = False

    @property
    @abstractmethod
    def name(self) -> str:
        """The name that tables and plots show."""

    @abstractmethod
    def orders(self, num_stages: int, micro_batches: int) -> StageOrders:
        """Returns each stage's operations in order."""

    def bubble(
        self, num_stages: int, micro_batches: int, t_f: float, t_b: float, t_w: float
    ) -> float:
        """Returns the fraction of time that a stage is idle, in closed form.

        Transfers take no time here. A schedule that splits the backward pass has its own formula.

        Args:
          num_stages: Number of stages.
          micro_batches: Number of micro-batches in a step.
          t_f: Time of a whole stage's forward pass for one micro-batch.
          t_b: Time to compute the gradient of the stage's input.
          t_w: Time to compute the gradient of the stage's parameters.
        """
        return (num_stages - 1) / (micro_batches * self.chunks + num_stages - 1)

    @abstractmethod
    def peak_activations(self, num_stages: int, micro_batches: int) -> list[int]:
        """Returns the peak number of chunk activations stored on each stage, in closed form."""

    def check(self, num_stages: int, micro_batches: int) -> None:
        """Raises ``ValueError`` if the schedule does not support these numbers."""
        check_number(self.name, "num_stages", num_stages, least=1)
        check_number(self.name, "micro_batches", micro_batches, least=1)
        if micro_batches < num_stages:
            raise ValueError(
                f"{self.name}: {micro_batches} micro-batches for {num_stages} stages, so some "
                f"stages would always be idle. Use micro_batches={num_stages} or more, or fewer "
                "stages."
            )


@dataclass(frozen=True, kw_only=True)
class RepeatedSchedule(Schedule):
    """A schedule that runs ``inner`` on ``rounds`` equal groups of micro-batches in turn.

    Its peak memory is that of a single round.
    """

    inner: Schedule
    rounds: int

    @property
    def name(self) -> str:
        return self.inner.name

    def orders(self, num_stages: int, micro_batches: int) -> StageOrders:
        size = micro_batches // self.rounds
        starts = range(0, micro_batches, size)
        return [
            [op._replace(micro_batch=start + op.micro_batch) for start in starts for op in order]
            for order in self.inner.orders(num_stages, size)
        ]

    def peak_activations(self, num_stages: int, micro_batches: int) -> list[int]:
        return self.inner.peak_activations(num_stages, micro_batches // self.rounds)


class _AlternatingSchedule(Schedule):
    """A schedule with warm-up forward passes, then alternating F and B, then the remaining B."""

    @abstractmethod
    def _num_warmup_passes(self, num_stages: int, micro_batches: int, stage: int) -> int:
        """Returns a stage's number of warm-up forward passes, which may exceed their total."""

    def orders(self, num_stages: int, micro_batches: int) -> StageOrders:
        self.check(num_stages, micro_batches)
        # A group of num_stages micro-batches passes through all chunks, then the next group.
        forward = [
            Op("F", m, chunk)
            for start in range(0, micro_batches, num_stages)
            for chunk in range(self.chunks)
            for m in range(micro_batches)[start : start + num_stages]
        ]
        backward = [Op("B", op.micro_batch, self.chunks - 1 - op.chunk) for op in forward]
        orders = []
        for stage in range(num_stages):
            warmup = self._num_warmup_passes(num_stages, micro_batches, stage)
            pairs = itertools.zip_longest(forward[warmup:], backward)
            orders.append(
                forward[:warmup] + [op for pair in pairs for op in pair if op is not None]
            )
        return orders

    def peak_activations(self, num_stages: int, micro_batches: int) -> list[int]:
        total = micro_batches * self.chunks
        return [
            min(self._num_warmup_passes(num_stages, micro_batches, s) + 1, total)
            for s in range(num_stages)
        ]


class GPipe(_AlternatingSchedule):
    """See :func:`gpipe`."""

    name = "GPipe"

    def _num_warmup_passes(self, num_stages: int, micro_batches: int, stage: int) -> int:
        return micro_batches


class ShortGPipe(GPipe):
    """GPipe that allows fewer micro-batches than stages, as for the last batch of an epoch."""

    def check(self, num_stages: int, micro_batches: int) -> None:
        super().check(num_stages, max(micro_batches, num_stages))


class OneFOneB(_AlternatingSchedule):
    """See :func:`one_f_one_b`."""

    name = "1F1B"

    def _num_warmup_passes(self, num_stages: int, micro_batches: int, stage: int) -> int:
        return num_stages - 1 - stage


class Interleaved(_AlternatingSchedule):
    """See :func:`interleaved`."""

    @property
    def name(self) -> str:
        return f"interleaved 1F1B, {self.chunks} chunks"

    def check(self, num_stages: int, micro_batches: int) -> None:
        super().check(num_stages, micro_batches)
        if micro_batches % num_stages:
            down = micro_batches // num_stages * num_stages
            raise ValueError(
                f"{self.name}: {micro_batches} micro-batches for {num_stages} stages; expected a "
                f"multiple of {num_stages}, such as {down} or {down + num_stages}."
            )

    def _num_warmup_passes(self, num_stages: int, micro_batches: int, stage: int) -> int:
        return (self.chunks - 1) * num_stages + 2 * (num_stages - 1 - stage)


class ZeroBubble(Schedule):
    """See :func:`zero_bubble`."""

    name = "ZB-H1"
    splits_backward = True

    def orders(self, num_stages: int, micro_batches: int) -> StageOrders:
        self.check(num_stages, micro_batches)
        orders: StageOrders = []
        for stage in range(num_stages):
            warmup = num_stages - 1 - stage
            order = [Op("F", m) for m in range(warmup)]
            for m in range(micro_batches):
                order += [Op("F", m + warmup)] if m + warmup < micro_batches else []
                order += [Op("B", m)]
                # Stage s delays its W by s micro-batches. All stages then store as many activations
                # as stage 0.
                order += [Op("W", m - stage)] if m >= stage else []
            orders.append(order + [Op("W", m) for m in range(micro_batches - stage, micro_batches)])
        return orders

    def bubble(
        self, num_stages: int, micro_batches: int, t_f: float, t_b: float, t_w: float
    ) -> float:
        waiting = (num_stages - 1) * (t_f + t_b - min(t_f, t_b, t_w))
        return waiting / (micro_batches * (t_f + t_b + t_w) + waiting)

    def peak_activations(self, num_stages: int, micro_batches: int) -> list[int]:
        return [num_stages] * num_stages


def gpipe() -> Schedule:
    """GPipe: runs all forward passes, then all backward passes.

    A stage stores the activations of all M micro-batches, and is idle for ``(S-1) / (M+S-1)`` of
    the time.

    Reference: Huang et al., "GPipe: efficient training of giant neural networks using pipeline
    parallelism", 2019.
    """
    return GPipe()


def one_f_one_b() -> Schedule:
    """1F1B: alternates between forward and backward passes, one of each.

    Stage s starts with ``S - 1 - s`` forward passes. It stores the activations of at most ``S - s``
    micro-batches, however many there are, and is idle for as long as with GPipe.

    Reference: Narayanan et al., "Memory-efficient pipeline-parallel DNN training"
    (PipeDream-Flush), 2021.
    """
    return OneFOneB()


def interleaved(chunks: int = 2) -> Schedule:
    """Interleaved 1F1B: each stage holds ``chunks`` segments of the model, S segments apart.

    A micro-batch passes through all stages ``chunks`` times. Idle time falls by a factor of
    ``chunks``, to ``(S-1) / (M chunks + S-1)`` of the total. In exchange, activations are sent
    ``chunks`` times as often, and stage 0 stores ``(chunks-1) S + 2 (S-1) + 1`` activations, each
    of ``1/chunks`` of its layers.

    Args:
      chunks: Number of segments of the model on each stage, at least 2.

    Raises:
      ValueError: fewer than 2 chunks.

    Reference: Narayanan et al., "Efficient large-scale language model training on GPU clusters
    using Megatron-LM", 2021.
    """
    if not isinstance(chunks, int) or chunks < 2:
        raise ValueError(
            f"interleaved: chunks={chunks!r}; expected an int of at least 2 (with 1 it is "
            "one_f_one_b())."
        )
    return Interleaved(chunks)


def zero_bubble() -> Schedule:
    """Zero-bubble schedule ZB-H1: 1F1B that computes parameter gradients in its idle time.

    The gradients of the parameters can be delayed, because no other stage needs them. Every stage
    stores the activations of at most S micro-batches, the peak of 1F1B. It is idle for
    ``(S-1)(t_f + t_b - min(t_f, t_b, t_w))`` in total, which is a third of the idle time of 1F1B if
    the three times are equal. (The paper has ``t_f + t_b - t_w``, for a W that takes no longer than
    F and B.)

    Reference: Qi et al., "Zero bubble pipeline parallelism", 2023, section 2.3 (ZB-H1).
    """
    return ZeroBubble()


def assign_times(
    orders: StageOrders, duration: Callable[[int, Op], float], transfer: float = 0.0
) -> list[list[TimedOp]]:
    """Computes start and end times; each operation starts as soon as its inputs are available.

    Args:
      orders: Each stage's operations, in order.
      duration: ``(stage, op) -> time``, which must be positive.
      transfer: Time from the end of an operation until its result has reached the next stage.

    Returns:
      ``[stage][i]``: the i-th operation of the stage with its times.

    Raises:
      ValueError: an operation is missing or occurs twice, or the orders deadlock.
    """
    chunks = 1 + max(op.chunk for order in orders for op in order)
    last_segment = len(orders) * chunks - 1
    # The end time of each placed operation, by (kind, micro-batch, segment).
    end_times: dict[tuple[OpKind, int, int], float] = {}
    placed: list[list[TimedOp]] = [[] for _ in orders]

    def place_next(stage: int) -> bool:
        """Places the stage's next operation, if it has one whose inputs are all placed."""
        stage_ops = placed[stage]
        if len(stage_ops) == len(orders[stage]):
            return False
        op = orders[stage][len(stage_ops)]
        segment = op.chunk * len(orders) + stage
        start = stage_ops[-1].end if stage_ops else 0.0
        for kind, input_segment in get_dependencies(op.kind, segment, last_segment):
            if (ready := end_times.get((kind, op.micro_batch, input_segment))) is None:
                return False
            start = max(start, ready if input_segment == segment else ready + transfer)
        if (op.kind, op.micro_batch, segment) in end_times:
            raise ValueError(f"stage {stage}: {op} occurs twice.")
        stage_ops.append(TimedOp(op, start, start + duration(stage, op)))
        end_times[op.kind, op.micro_batch, segment] = stage_ops[-1].end
        return True

    # Let each stage place one operation, and repeat until no stage can place any.
    while sum(map(place_next, range(len(orders)))):
        pass
    for stage, order in enumerate(orders):
        if len(placed[stage]) < len(order):
            raise ValueError(
                f"deadlock: stage {stage} cannot run {order[len(placed[stage])]}, because an "
                "operation that it needs is missing, or comes later in the order of another stage "
                "that waits for this one."
            )
    return placed


def get_dependencies(kind: OpKind, segment: int, last: int) -> Sequence[tuple[OpKind, int]]:
    """Returns ``(kind, segment)`` of each operation that must finish first on this micro-batch.

    ``segment`` is the index of the operation's segment, and ``last`` is the highest such index.
    """
    if kind == "F":
        return [("F", segment - 1)] if segment else []
    if kind == "B":
        after: list[tuple[OpKind, int]] = [("B", segment + 1)] if segment < last else []
        return [("F", segment), *after]
    return [("B", segment)]


def count_peak_in_flight(order: Sequence[Op], until: OpKind) -> int:
    """Returns the peak number of forward passes whose ``until`` operation has not finished."""
    in_flight = peak = 0
    for op in order:
        # Activations count until the operation that frees them has ended.
        in_flight += 1 if op.kind == "F" else 0
        peak = max(peak, in_flight)
        in_flight -= 1 if op.kind == until else 0
    return peak

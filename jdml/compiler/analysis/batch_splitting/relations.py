"""How an array that is computed on one part of the batch relates to that of the whole batch.

A *part* is a micro-batch, or the shard of one worker. With K parts, and ``h = x @ w``::

    w                 None,        K ** 0    equal on all parts
    h                 SplitDim(0), K ** 0    the part's rows of the whole batch's array
    len(x)            None,        K ** -1
    h.sum()           SUM,         K ** -1   the mean over the parts is 1/K of the whole batch's sum
    h.sum() / len(x)  SUM,         K ** 0    the mean over the parts is the whole batch's mean
    h - h.mean(0)     an obstacle

The second column is the form, and the third the *scale*. ``parts`` derives both for a jaxpr.
"""

import dataclasses
import enum
import math
from collections.abc import Sequence
from typing import NamedTuple

from jax.extend.core import JaxprEqn

from jdml.compiler.analysis.batch_splitting.forms import ChunkForm, PartialReduction, SplitDim
from jdml.tracing.dataflow import NO_LABELS, Labels
from jdml.tracing.walk import describe_location

SUM = PartialReduction.SUM

ANY_STRIDE = 0
"""The stride of an array whose rows are interchangeable, such as a broadcast or random bits."""

FROM_WEIGHTS: Labels = frozenset({"weights"})


class Cause(enum.Enum):
    """Why parts change a result. The values complete the sentence "The loss ..." in a message."""

    STATISTIC = "uses a statistic of the batch"
    PAIRS = "combines pairs of samples"
    INDEX = "indexes the samples with values from the batch"
    ORDER = "depends on the samples' positions in the batch"
    EXAMPLE_INDICES = "uses the indices of the samples in the batch"
    COUNT = "divides by a count of the batch"
    SUM = "sums over the samples"
    SIZE = "depends on the number of samples"
    PLAIN_MEAN = "averages over the samples instead of over the reported count"
    PER_EXAMPLE = "has a value for each sample"
    BALANCE = "uses the experts' load over the batch"
    INTEGERS = "holds integers from the batch"
    UPDATED = "is updated for each micro-batch"
    UNKNOWN = "may mix the samples, as far as jdml can tell,"


class Obstacle(NamedTuple):
    """The place where a proof ends.

    Attributes:
      path: The nested equations, outermost first.
      time: Orders the obstacles of one proof.
    """

    cause: Cause
    path: tuple[JaxprEqn, ...]
    time: float = math.inf

    @property
    def is_certain(self) -> bool:
        """Whether the operation is known to change the result, and does not merely lack a rule."""
        return self.cause is not Cause.UNKNOWN

    def __str__(self) -> str:
        return f"{self.cause.value} at {describe_location(*self.path)}"


class ObstacleError(Exception):
    """Raised by a rule that cannot relate its results. The path defaults to its equation."""

    def __init__(self, cause: Cause, path: tuple[JaxprEqn, ...] = ()) -> None:
        self.obstacle = Obstacle(cause, path)


class Scale(NamedTuple):
    """The factor ``K ** parts * (count / mean count) ** counts`` of a part's array.

    The *count* is a part's denominator of a masked mean, such as ``mask.sum()``.
    """

    parts: float = 0
    counts: float = 0

    def times(self, other: Scale, power: float = 1) -> Scale:
        """Returns ``self * other ** power``."""
        return Scale(self.parts + power * other.parts, self.counts + power * other.counts)


ONE = Scale()
ONE_KTH = Scale(parts=-1)


@dataclasses.dataclass(frozen=True)
class Relation:
    """What a part's array is, in terms of the whole batch's.

    Attributes:
      form: What the part holds, apart from the scale. With ``SUM``, the mean over the parts is the
        whole batch's array.
      scale: None if every scale fits, as for zeros.
      labels: What the array depends on, such as ``FROM_WEIGHTS``.
      base: If the array is a leaf of the model's state plus some terms, the path of that leaf. The
        form and the scale then describe only the terms.
      obstacle: The gravest obstacle before the array. After one, the other fields are assumptions.
      origin: The operation that has summed or scaled the array, for messages.
      magnitude: The absolute value of a number that is equal on all parts; otherwise infinity.
    """

    form: ChunkForm = None
    scale: Scale | None = ONE
    labels: Labels = NO_LABELS
    base: str | None = None
    obstacle: Obstacle | None = None
    origin: tuple[JaxprEqn, ...] = dataclasses.field(default=(), compare=False)
    magnitude: float = dataclasses.field(default=math.inf, compare=False)

    def replace(self, **changes: object) -> Relation:
        """Returns a copy with the given fields changed."""
        return dataclasses.replace(self, **changes)  # type: ignore[arg-type]

    @property
    def is_scaled(self) -> bool:
        """Whether the array has a scale other than 1."""
        return self.scale not in (None, ONE)

    @property
    def is_sum(self) -> bool:
        """Whether the arrays of the parts add up to that of the whole batch."""
        is_refuted = self.obstacle is not None and self.obstacle.is_certain
        return self.form in (None, SUM) and self.scale == ONE_KTH and not is_refuted

    def without_base(self) -> Relation:
        """Returns the relation of the entire array, including the state to which it adds."""
        if self.base is None:
            return self
        terms = self.replace(base=None)
        try:
            return terms.replace(scale=find_common_scale([terms, Relation()]))
        except ObstacleError as error:
            return terms.replace(obstacle=select_gravest([self.obstacle, error.obstacle]))

    def find_averaging_obstacle(self, is_weighted: bool = False) -> Obstacle | None:
        """Returns why the mean over the parts is not the whole batch's array, or None if it is.

        With ``is_weighted``, that mean weights each part by its count.
        """
        whole = self.without_base()
        cause = None
        if isinstance(whole.form, SplitDim):
            cause = Cause.PER_EXAMPLE
        elif whole.form not in (None, SUM):
            cause = Cause.STATISTIC
        elif whole.form is SUM and is_weighted and whole.scale == ONE:
            cause = Cause.PLAIN_MEAN
        elif whole.is_scaled and not (is_weighted and whole.scale == Scale(counts=-1)):
            cause = blame_scale([whole]).obstacle.cause
        return select_gravest([whole.obstacle, cause and Obstacle(cause, whole.origin)])


def select_gravest(obstacles: Sequence[Obstacle | None]) -> Obstacle | None:
    """Returns the earliest certain obstacle, or else the earliest."""
    return min(filter(None, obstacles), key=lambda x: (not x.is_certain, x.time), default=None)


def blame_scale(relations: Sequence[Relation]) -> ObstacleError:
    """Returns the error for arrays of which one has a scale that does not cancel."""
    scaled = [relation for relation in relations if relation.is_scaled]
    for relation in scaled:
        if relation.scale and relation.scale.counts:
            return ObstacleError(Cause.COUNT, relation.origin)
    is_sum = scaled[0].form is SUM and scaled[0].scale == ONE_KTH
    return ObstacleError(Cause.SUM if is_sum else Cause.SIZE, scaled[0].origin)


def find_common_scale(relations: Sequence[Relation]) -> Scale | None:
    """Returns the scale of arrays that are added or compared, or raises ``ObstacleError``."""
    has_masked_mean = any(map(is_masked_mean, relations))
    scales = set()
    for relation in relations:
        scale = relation.scale
        # A term that is equal on all parts, such as weight decay, survives any weighting.
        if scale and has_masked_mean and relation.form is None and not scale.counts:
            scale = scale._replace(counts=-1)
        scales.add(scale)
    scales.discard(None)
    if len(scales) > 1:
        raise blame_scale(relations)
    return next(iter(scales), None)


def is_masked_mean(relation: Relation) -> bool:
    """Checks for a sum over the examples that is divided by the part's count."""
    return relation.form is SUM and relation.scale is not None and relation.scale.counts == -1


def join(relations: Sequence[Relation]) -> Relation:
    """Returns the relation of an array that is any of these, as a loop's carry or a cond's result.

    Raises:
      ObstacleError: they have nothing in common.
    """
    if len({relation.base for relation in relations}) > 1:
        relations = [relation.without_base() for relation in relations]
    forms = {relation.form for relation in relations} - {None}
    for form in list(forms):
        if isinstance(form, SplitDim) and form.stride != ANY_STRIDE:
            forms.discard(SplitDim(form.dim, ANY_STRIDE))
    if len(forms) > 1:
        raise ObstacleError(Cause.UNKNOWN)
    return inherit(relations).replace(
        form=next(iter(forms), None), scale=find_common_scale(relations), base=relations[0].base
    )


def inherit(operands: Sequence[Relation]) -> Relation:
    """Returns a relation with the labels, the obstacle and the origin of the operands."""
    labels = NO_LABELS.union(*(operand.labels for operand in operands))
    obstacle = select_gravest([operand.obstacle for operand in operands])
    origin = next((operand.origin for operand in operands if operand.origin), ())
    return Relation(labels=labels, obstacle=obstacle, origin=origin)


def find_number_scale(whole: float, part: float, num_parts: int, eps: float) -> Scale | None:
    """Returns the scale of a number such as ``len(x)``, whose relative precision is ``eps``."""
    if whole == part or (math.isnan(whole) and math.isnan(part)):
        return ONE if whole else None
    if not whole or not 0 < part / whole < math.inf:
        return Scale(parts=math.pi)  # no power of K, so that nothing cancels it
    power = math.log(part / whole, num_parts)
    nearest = round(2 * power) / 2
    is_power = math.isclose(part / whole, num_parts**nearest, rel_tol=4 * eps)
    return Scale(parts=nearest if is_power else power)

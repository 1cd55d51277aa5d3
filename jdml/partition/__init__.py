"""Partitioning of samples, features, layers and computation across workers."""

# divisions, label_skew and features compute one index set per worker. samples orders sample
# indices into batches. sources reads samples from files and arrays, or draws them from a
# distribution. tokens reads files of token ids.

from jdml.partition.choose import Choice, choose_partition
from jdml.partition.divisions import contiguous, shuffle_split, stratified, with_replacement
from jdml.partition.features import (
    balanced_features,
    contiguous_features,
    coordinate_blocks,
    nonzeros_of_columns,
    safe_damping,
    separability,
)
from jdml.partition.label_skew import label_skew
from jdml.partition.samples import Sampler
from jdml.partition.subnets import Subnets, draw_subnets

__all__ = [
    # Samples
    "shuffle_split",
    "stratified",
    "contiguous",
    "with_replacement",
    "label_skew",
    # Features
    "balanced_features",
    "contiguous_features",
    "nonzeros_of_columns",
    "coordinate_blocks",
    "choose_partition",
    # Networks
    "draw_subnets",
    # Not in the reference: types of arguments and results, errors, and what pages mention
    "Choice",
    "safe_damping",
    "separability",
    "Sampler",
    "Subnets",
]

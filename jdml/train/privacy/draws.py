"""Checks that each batch of a private step is a new Poisson sample with the accounted rate.

A sample is recognized by its mask ``present``, which is random, and which a program keeps when it
maps, stacks or prefetches samples. The masks are kept by this module, because the samples may
outlive their sampler, and because any sampler with the same rate will do.
"""

import collections
import threading
from typing import Any, NamedTuple

import jax
import numpy as np
import numpy.typing as npt

from jdml.train.privacy.terms import DPConfig

NEGLIGIBLE_CUT = 1e-18
"""A probability of truncation that the accountant's margin on δ covers."""


class SampleKind(NamedTuple):
    """The settings of a ``PoissonSampler`` that its samples depend on."""

    sampling_rate: float
    cut_probability: float
    size: int


# The masks that no step has used yet, with their bits as integers.
_unused: dict[SampleKind, collections.Counter[int]] = {}
_lock = threading.Lock()  # a thread may prefetch samples


def record_draw(kind: SampleKind, present: npt.NDArray[np.bool_]) -> None:
    """Lets one step use the sample with this mask."""
    with _lock:
        _unused.setdefault(kind, collections.Counter())[_to_bits(present)] += 1


def use_draws(batch: Any, config: DPConfig) -> None:
    """Marks a ``PoissonSample`` as used, or those that are stacked in one.

    Raises:
      ValueError: one of them is not a new sample for this budget.
    """
    rate = config.steps(0).sampling_rate
    most_cut = max(config.cut_probability, NEGLIGIBLE_CUT)
    values, is_local = _read_local_shards(getattr(batch, "present", False))
    with _lock:
        candidates = []
        for kind, masks in _unused.items():
            has_same_terms = kind.sampling_rate == rate and kind.cut_probability <= most_cut
            if has_same_terms and kind.size == values.shape[-1]:
                candidates.append(masks)
        for mask, known in zip(values, is_local, strict=True):
            # With the rate 1, every sample holds all examples, so it may be repeated.
            if not any(_take(masks, mask, known, keeps=rate == 1) for masks in candidates):
                raise ValueError(
                    f"step: the privacy budget is for a new sample at the rate {rate:.3g} in each "
                    "step, but this batch was used before, or has another origin. Pass the "
                    "samples of the sampler whose privacy() you gave, each once, with its own "
                    "`present`."
                )


def _take(masks: collections.Counter[int], mask: Any, is_known: Any, keeps: bool) -> bool:
    """Removes a mask that agrees with ``mask`` where that is known; returns whether one does."""
    bits, known_bits = _to_bits(mask), _to_bits(is_known)
    if not is_known.all():
        bits = next((x for x in reversed(masks) if x & known_bits == bits), -1)
    if bits not in masks:
        return False
    if not keeps:
        masks[bits] -= 1
        if not masks[bits]:
            del masks[bits]
    return True


def _read_local_shards(present: Any) -> tuple[npt.NDArray[np.bool_], npt.NDArray[np.bool_]]:
    """Returns the masks as ``[steps, size]``, and which of their entries this process holds."""
    if not isinstance(present, jax.Array) or present.is_fully_addressable:
        values = np.atleast_2d(np.asarray(present, bool))
        return values, np.ones_like(values)
    values = np.zeros(present.shape, bool)
    is_local = np.zeros(present.shape, bool)
    for shard in present.addressable_shards:
        values[shard.index] = shard.data
        is_local[shard.index] = True
    return np.atleast_2d(values), np.atleast_2d(is_local)


def _to_bits(mask: npt.NDArray[np.bool_]) -> int:
    return int.from_bytes(np.packbits(mask).tobytes())

"""Poisson sampling for DP-SGD, padded to a fixed batch shape.

The privacy analysis requires that each example (a row of the dataset) is included in a step
independently. The size of a sample therefore varies, so it is padded to avoid recompilation.
"""

import functools
from collections.abc import Iterator, Mapping
from typing import Any, NamedTuple

import jax
import numpy as np

from jdml._checks import check_number
from jdml._typing import PyTree
from jdml.partition.samples import check_state
from jdml.train.privacy.accounting import PrivateSteps, noise_for
from jdml.train.privacy.budget import PrivacyBudget
from jdml.train.privacy.draws import NEGLIGIBLE_CUT, SampleKind, record_draw
from jdml.train.privacy.secret import SecretKeys
from jdml.train.privacy.settings import Privacy
from jdml.train.privacy.terms import DPConfig


class PoissonSample(NamedTuple):
    """The batch of a private step, from a :class:`PoissonSampler`.

    A program may transform each example in ``rows`` by itself, and must keep ``present`` as it is.

    Attributes:
      rows: The examples, as ``loss_fn`` expects its batch: a pytree of arrays ``[size, ...]``.
      present: A bool mask ``[size]`` that is False for padding, whose values are arbitrary.
    """

    rows: PyTree
    present: Any


class PoissonSampler(Iterator[PoissonSample]):
    """An endless iterator of samples, each including every example with the same probability.

    Examples get random positions in the batch, so adding one never moves another to a different
    worker, as ``Privacy(per_worker=True)`` requires. Samples are secret, and are not reproduced
    after a restart. All processes create the sampler with the same data, and get the same samples.
    The dataset size is assumed to be public.

    Examples:
      >>> import numpy as np
      >>> from jdml.train import PoissonSampler
      >>> sampler = PoissonSampler({"x": np.zeros((10_000, 3))}, 256, multiple_of=8)
      >>> next(sampler).rows["x"].shape
      (408, 3)

    Args:
      data: Arrays whose dim 0 indexes the examples; ``np.arange(n)`` gives samples of indices.
      expected_batch_size: The mean number of examples in a sample.
      multiple_of: ``size`` is a multiple of this. Pass the number of devices that share a batch,
        times ``accumulate``.
      cut_probability: The largest probability with which a sample exceeds ``size`` and is
        truncated. The default uses up a thousandth of δ = 1e-6 in 300,000 steps at ε = 8.
      insecure_seed: Fixes the samples, for tests. ε does not hold against whoever knows it.

    Attributes:
      sampling_rate: The probability with which a sample includes a given example.
      size: The number of examples in a batch, with padding.
      cut_probability: The probability of truncation at this size.
      step: The number of samples so far.
    """

    def __init__(
        self,
        data: PyTree,
        expected_batch_size: float,
        *,
        multiple_of: int = 1,
        cut_probability: float = NEGLIGIBLE_CUT,
        insecure_seed: int | None = None,
    ) -> None:
        from scipy.stats import binom

        self._data = jax.tree.map(np.asarray, data)
        shapes = {x.shape[:1] for x in jax.tree.leaves(self._data)}
        if len(shapes) != 1 or shapes & {(), (0,)}:
            raise ValueError(
                f"PoissonSampler: the data's shapes begin with {sorted(shapes)}; expected arrays "
                "with the same number of rows, at least 1."
            )
        ((self.num_rows,),) = shapes
        check_positive = functools.partial(check_number, "PoissonSampler", above=0)
        check_positive("expected_batch_size", expected_batch_size, most=self.num_rows)
        check_positive("cut_probability", cut_probability, most=1)
        if not isinstance(multiple_of, int | np.integer) or multiple_of < 1:
            raise ValueError(f"PoissonSampler: multiple_of={multiple_of!r}; expected an int >= 1.")
        self.expected_batch_size = expected_batch_size
        self.sampling_rate = expected_batch_size / self.num_rows
        # The guarantee also covers the neighboring dataset with one more example.
        probability_above = binom(self.num_rows + 1, self.sampling_rate).sf
        # Round the expected size up to a multiple, and grow it until truncation is rare enough.
        self.size = int(-(-expected_batch_size // multiple_of) * multiple_of)
        while probability_above(self.size) > cut_probability:
            self.size += multiple_of
        self.cut_probability = float(probability_above(self.size))
        self.step = 0
        self._keys = SecretKeys("samples", insecure_seed)

    def privacy(
        self,
        *,
        epsilon: float,
        delta: float,
        num_steps: int,
        clip_norm: float = 1.0,
        per_worker: bool = False,
    ) -> Privacy:
        """Returns settings whose noise spends (ε, δ) in ``num_steps`` steps on these samples.

        No step with them exceeds that budget, in one run or in several.
        """
        rate, cut = self.sampling_rate, self.cut_probability
        noise = noise_for(epsilon, delta, rate, num_steps, cut_probability=cut)
        size = self.expected_batch_size
        config = DPConfig(epsilon, delta, clip_norm, size, self.num_rows, noise, cut)
        budget = PrivacyBudget(config, num_steps)
        return Privacy(noise, clip_norm, size, per_worker=per_worker, budget=budget)

    def steps(self, noise_multiplier: float, num_steps: int) -> PrivateSteps:
        """Describes ``num_steps`` steps on these samples for :func:`epsilon_of`."""
        return PrivateSteps(self.sampling_rate, noise_multiplier, num_steps, self.cut_probability)

    def __next__(self) -> PoissonSample:
        rng = np.random.Generator(np.random.Philox(key=self._keys.take(1)[0].view(np.uint64)))
        # A uniform subset with a binomially distributed size includes each example independently.
        count = min(rng.binomial(self.num_rows, self.sampling_rate), self.size)
        present = rng.permutation(self.size) < count
        indices = np.zeros(self.size, np.int64)
        indices[present] = rng.choice(self.num_rows, count, replace=False)
        self.step += 1
        record_draw(SampleKind(self.sampling_rate, self.cut_probability, self.size), present)
        return PoissonSample(jax.tree.map(lambda x: x[indices], self._data), present)

    def state(self) -> dict[str, Any]:
        """Returns the number of samples and the settings that ε depends on; nothing secret."""
        return {"step": self.step, "num_rows": self.num_rows, "sampling_rate": self.sampling_rate}

    def restore(self, state: Mapping[str, Any]) -> None:
        """Restores the count from a :meth:`state`. Raises ``ValueError`` if settings differ."""
        hint = "Resume with the same data and expected_batch_size, or start a new run."
        self.step = check_state(state, self.state(), hint)

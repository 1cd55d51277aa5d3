"""The settings of DP-SGD, and the errors for ``make_step`` options that it does not support."""

import dataclasses

from jdml._checks import check_number
from jdml.train.privacy.budget import PrivacyBudget


@dataclasses.dataclass(frozen=True)
class Privacy:
    """Makes a step differentially private: ``make_step(..., privacy=Privacy(...))``.

    ``g = (sum_x g_x min(1, C / |g_x|) + N(0, σ²C² I)) / expected_batch_size``

    The unit of privacy is one example x of the batch, which is a :class:`PoissonSample`.
    ``loss_fn`` is called on each example as a batch of one, and ``|g_x|`` is the norm over all
    trainable parameters. All examples have equal weight, regardless of their counts
    (:func:`with_count`). Padding, examples with a count of 0, and examples with a non-finite loss
    or gradient contribute nothing.

    The Optax chain receives g but not the loss, so the parameters, the optimizer state and the
    chain's metrics are covered by the guarantee. **The step's other metrics and its duration are
    not.** ``loss`` and the loss's metrics are exact means over the examples (0 if there are none),
    ``clipped`` is the fraction that was clipped, and ``rows_not_finite`` is the number of examples
    that were dropped.

    The noise of each leaf comes from 128 secret bits, which are new in every call of the step and
    are never stored in a state or a compiled program; the key of ``loss_fn`` is secret too. The
    generator is JAX's Threefry, which is not cryptographic, and the noise is not exactly Gaussian:
    it is rounded to float32, and bounded at 12.9 standard deviations.

    A device stores a gradient for each of its examples in a micro-batch. ``accumulate`` reduces
    this memory, and the time too, because micro-batches of padding are skipped.

    Attributes:
      noise_multiplier: σ, such as that of :func:`noise_for`. With 0 nothing is private.
      clip_norm: C, the largest norm of an example's gradient.
      expected_batch_size: The mean number of examples in a sample, without padding.
      per_worker: With False, the step sums all workers' gradients exactly and adds the noise once,
        before the chain. With True, each worker adds the full noise to its own sum, so that local
        steps, gossip or a codec can save traffic. ε is the same, but the mean of K workers has √K
        times the noise.
      insecure_seed: Fixes the noise, for tests. Whoever knows it can subtract the noise.
      budget: Set by ``PoissonSampler.privacy``. It counts all steps with this object, refuses those
        beyond ε and other batches than new samples, and has ``steps_left`` and the spent
        ``epsilon``. Without it, accounting is up to the program (:func:`epsilon_of`).

    Reference: Abadi et al., "Deep Learning with Differential Privacy", 2016.
    """

    noise_multiplier: float
    clip_norm: float
    expected_batch_size: float
    _: dataclasses.KW_ONLY
    per_worker: bool = False
    insecure_seed: int | None = None
    budget: PrivacyBudget | None = dataclasses.field(default=None, compare=False, repr=False)

    def __post_init__(self) -> None:
        check_number("Privacy", "noise_multiplier", self.noise_multiplier)
        check_number("Privacy", "clip_norm", self.clip_norm, above=0)
        check_number("Privacy", "expected_batch_size", self.expected_batch_size, above=0)
        least_noise = 0 if self.budget is None else self.budget.config.noise_multiplier
        if self.noise_multiplier < least_noise:
            raise ValueError(
                f"Privacy: the budget is for noise_multiplier={least_noise:g}, not "
                f"{self.noise_multiplier:g}; for steps without its ε, pass budget=None."
            )


def adds_noise(privacy: Privacy | None) -> bool:
    """Returns whether a step with these settings is private."""
    return privacy is not None and privacy.noise_multiplier > 0


_UNSUPPORTED = {
    "model_state": "which would learn from the data without noise; use LayerNorm or GroupNorm in "
    "place of BatchNorm, and the key of loss_fn for dropout",
    "in_backward": "which exchanges gradients before they are clipped; put the mean into the chain",
    "a pipeline": "which sums the gradients of its examples before they are clipped; use FSDP",
    "a codec of FSDP": "which sums gradients before they are clipped; leave out compress_fsdp",
    "skip_not_finite": "because a skipped step would reveal an example; leave it out, since a "
    "non-finite example adds nothing",
    "dynamic_loss_scale": "whose scale would have to follow the data without noise; compute in "
    "bfloat16 or float32",
    "a chain that reads the loss": "which has no noise; use a schedule that does not need it",
    "experts or a shard_map": "on several workers that also have batch_axes; give the devices to "
    "the workers or to batch_axes alone",
    "mapping='shard_map'": "on a mesh with workers, batch_axes and a third axis; leave mapping out",
    "workers whose parameters differ": "unless each adds the full noise; begin the chain with "
    "mean_gradients, or pass Privacy(..., per_worker=True)",
    "local_steps": "unless each worker adds the full noise; pass Privacy(..., per_worker=True)",
}


def reject_unsupported(features: dict[str, bool]) -> None:
    """Raises ``ValueError`` for the first of these features that is in use."""
    for name, is_given in features.items():
        if is_given:
            raise ValueError(f"step: privacy does not work with {name}, {_UNSUPPORTED[name]}.")

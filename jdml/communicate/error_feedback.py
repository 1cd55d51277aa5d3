"""Error feedback: the compression error of each round is added to the next round's values."""

import dataclasses

from jdml.communicate.codecs import Codec
from jdml.communicate.codecs.base import Reducer
from jdml.communicate.codecs.names import format_codec


@dataclasses.dataclass(frozen=True)
class ErrorFeedback:
    """See :func:`error_feedback`."""

    codec: Codec
    two_sided: bool = True

    def __post_init__(self) -> None:
        if isinstance(self.codec, Reducer):
            raise ValueError(
                f"error_feedback expected a codec such as int8(), got {format_codec(self.codec)}, "
                "which feeds back its error itself. Pass it without error_feedback."
            )
        if not isinstance(self.codec, Codec):
            raise ValueError(
                f"error_feedback expected a codec such as int8(), got {format_codec(self.codec)}. "
                "Without a codec the exchange is exact and leaves no error to feed back."
            )


def error_feedback(codec: Codec, two_sided: bool = True) -> ErrorFeedback:
    """Adds the compression error of each round to the next: ``p = x + e; e <- p - C(p)``.

    An all-reduce compresses more than the workers' own gradients: the owner of a chunk compresses
    its mean before sending it to all workers, and a ring or tree compresses partial sums. Each
    worker stores one residual of the size of the gradient, with all errors that it made. They are
    weighted so that in every topology **the exact mean is the returned mean plus the mean of the
    workers' residuals**:

    - two-phase: the errors of the chunks that the worker sent to others; for its own chunk, the
      error of the mean times the number of workers;
    - ring: the same, but with the errors of the partial sums that the worker sent;
    - tree: the error of each sum that the worker sent, divided among the workers with the same sum;
    - hierarchical: as for two-phase, in the part of the vector that the worker owns within the fast
      axis;
    - all-gather: the error of the worker's own vector, which is the only compression.

    With ``two_sided=False`` the compression error of the mean is dropped, and only the errors of
    the workers' own gradients and partial sums are stored.

    The transformation that uses the codec has the residual in its state, one per worker. NaN and
    infinity reach the mean but are not stored in the residual, because they would stay there
    forever.

    **Learning rate.** If gradients are exchanged before the learning rate is applied, the residual
    is an error of gradients, as in the algorithms of Seide, Tang and PowerSGD. It is then
    multiplied by the learning rate of the later step that sends it, so that part of the error is
    lost if the learning rate falls. In the algorithms of Karimireddy and Zheng the residual is an
    error of the step, and nothing is lost. For this, exchange after the learning rate is applied,
    ``chain(sgd(schedule), mean_gradients(...))``, or wrap the exchange in
    :func:`~jdml.communicate.in_step_units`. At a constant learning rate there is no difference.

    Examples:
      ``tx`` can be the optimizer of ``jdml.Trainer``. This example uses ``make_step`` directly:

      >>> import jax, jax.numpy as jnp, optax
      >>> from jdml.aggregate import mean_gradients
      >>> from jdml.communicate import error_feedback
      >>> from jdml.communicate.codecs import int4
      >>> from jdml.sharding import make_mesh
      >>> from jdml.train import make_step
      >>> jax.config.update("jax_num_cpu_devices", 8)  # simulated devices
      >>> def loss_fn(w, batch, key):  # int4 rounds the smaller gradient to zero
      ...     return -w @ jnp.array([1.0, 0.05]), {}
      >>> for codec in (int4(), error_feedback(int4())):
      ...     tx = optax.chain(mean_gradients("data", codec), optax.sgd(1.0))
      ...     init_state, step = make_step(loss_fn, tx, make_mesh({"data": 8}))
      ...     state = init_state(jnp.zeros(2))
      ...     for _ in range(20):
      ...         state, metrics = jax.block_until_ready(step(state, jnp.zeros(8)))
      ...     print(state.params.round())
      [20.  0.]
      [20.  1.]

    Args:
      codec: Any codec, biased or not.
      two_sided: Whether to store the compression error of the mean as well.

    Reference: Seide et al. 2014 (1-bit SGD); Karimireddy et al. 2019 (why it converges); Tang et
    al. 2019 (DoubleSqueeze) and Zheng et al. 2019 (two-sided).
    """
    return ErrorFeedback(codec, two_sided)

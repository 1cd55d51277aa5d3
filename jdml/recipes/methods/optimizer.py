"""Builds the Optax transformation of a run: a method of ``jdml.aggregate``, codec and optimizer.

``jdml train`` and ``jdml finetune`` call :func:`build_optimizer`. The method determines how
data-parallel workers combine gradients or models, and the codec compresses what they send. The
inner optimizer runs in every step, and the outer optimizer after each round of local steps.
"""

from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax

from jdml import aggregate
from jdml._typing import PyTree
from jdml.communicate import codecs, error_feedback
from jdml.communicate import topology as graphs
from jdml.communicate.arrivals import log_normal
from jdml.communicate.compression import Compression
from jdml.recipes.methods.options import MethodOptions, ScheduleConfig
from jdml.recipes.methods.table import ADAMS, FINE, SPARSE
from jdml.train import decay_mask, muon_dimensions
from jdml.train.step.diagnostics import GRAD_NORM, global_norm

Workers = str | tuple[str, ...]

SIGN_EPS = 1e-4
"""Adam's epsilon under sign compression, which moves low-variance elements as far as any other."""


def build_optimizer(
    options: MethodOptions,
    num_steps: int,
    workers: Workers,
    num_workers: int,
) -> optax.GradientTransformation:
    """The transformation for ``make_step``: exchange, clipping and optimizer.

    Steps report ``grad_norm``, before clipping.

    Args:
      options: The method, the codec, the optimizer and their settings.
      num_steps: Steps of the whole run, over which the learning rate schedule extends.
      workers: The worker axis or axes, as in ``make_step``.
      num_workers: The product of their sizes.
    """
    clip = clip_by_scaling(options.clip)
    if options.method in ("dgc", "server"):  # these clip inside their exchange
        chain = _build_chain(options, num_steps, workers, num_workers, clip)
        return optax.chain(_logging_norm(), chain)
    clip = optax.chain(_logging_norm(), clip)
    return _build_chain(options, num_steps, workers, num_workers, clip)


def _build_chain(
    options: MethodOptions,
    num_steps: int,
    workers: Workers,
    num_workers: int,
    clip: optax.GradientTransformation,
) -> optax.GradientTransformation:
    method, every = options.method, options.interval
    rate = learning_rate(options.schedule, num_steps)
    momentum = 0.9 if options.momentum is None else options.momentum
    inner = inner_optimizer(options, rate, momentum)

    if method in ("sync", "adasum", "backup"):
        return optax.chain(_gradient_exchange(options, workers), clip, inner)
    if method in ADAMS:
        return optax.chain(clip, _compressed_adam(options, rate, num_steps, workers))
    if method == "dgc":  # DGC applies the momentum itself.
        sparsity, values = 1 - options.fraction, codec(options)
        exchange = aggregate.dgc(workers, sparsity, momentum, clip_norm=options.clip, values=values)
        return optax.chain(exchange, inner_optimizer(options, rate, 0.0))
    compressor, all_reduce = compression(options), topology(options)
    if method == "server":  # its optimizer counts pushes, not steps
        inner = inner_optimizer(options, lambda pushes: rate(pushes * every), momentum)
        return aggregate.parameter_server(
            inner, workers, compressor, compressor, every, every, clip_norm=options.clip
        )
    if method == "admm":
        admm = aggregate.consensus_admm(
            inner, workers, options.rho, every, codec=compressor, topology=all_reduce
        )
        return optax.chain(clip, admm)
    if method == "elastic":  # With SGD, the method applies the momentum itself (EAMSGD).
        alpha = options.elasticity or 0.9 / num_workers
        momentum = momentum if options.optimizer == "sgd" else 0.0
        pull = aggregate.elastic_average(
            workers, every, alpha, compressor, all_reduce, momentum=momentum
        )
        return optax.chain(clip, inner_optimizer(options, rate, 0.0), pull)
    if method in ("gossip", "push-sum", "choco"):
        return optax.chain(clip, inner, _neighbor_exchange(options, workers))
    return optax.chain(clip, inner, _model_exchange(options, workers))


class GradientNormState(NamedTuple):
    """The latest gradient norm. The training step logs any state field named ``metrics``."""

    metrics: dict[str, jax.Array]


def clip_by_scaling(max_norm: float) -> optax.GradientTransformation:
    """``optax.clip_by_global_norm`` as a multiplication by one scalar, with the same state.

    Optax divides each gradient by the norm. XLA's CPU backend stores such a quotient, whereas it
    fuses a product into the optimizer's kernels.
    """

    def clip(gradients: PyTree, params: PyTree) -> PyTree:
        norm = global_norm(gradients)
        factor = jnp.where(norm < max_norm, 1.0, max_norm / norm)
        return jax.tree.map(lambda g: g * factor.astype(g.dtype), gradients)

    return optax.stateless(clip)


def _logging_norm() -> optax.GradientTransformation:
    """Returns an identity transformation that records the global gradient norm.

    It overrides the norm that the step computes, because it can be placed after the exchange.
    """

    def state(norm: Any) -> GradientNormState:
        return GradientNormState({GRAD_NORM: jnp.asarray(norm, jnp.float32)})

    def update(updates: Any, _: Any, params: Any = None) -> tuple[Any, GradientNormState]:
        # The squared norm can overflow, and a non-finite state would stop the run.
        return updates, state(jnp.nan_to_num(global_norm(updates)))

    return optax.GradientTransformation(lambda _: state(0), update)


def learning_rate(schedule: ScheduleConfig, steps: int) -> optax.Schedule:
    """The warm-up and the decay for a run of ``steps`` steps."""
    decay_steps = max(1, steps - schedule.warmup_steps)
    end = schedule.peak * schedule.final_fraction
    decay = {
        "cosine": optax.cosine_decay_schedule(schedule.peak, decay_steps, schedule.final_fraction),
        "linear": optax.linear_schedule(schedule.peak, end, decay_steps),
        "constant": optax.constant_schedule(schedule.peak),
    }[schedule.decay]
    warmup = optax.linear_schedule(0.0, schedule.peak, max(1, schedule.warmup_steps))
    return optax.join_schedules([warmup, decay], [schedule.warmup_steps])


def outer_optimizer(options: MethodOptions) -> optax.GradientTransformation:
    """SGD with Nesterov's momentum, which grows during ``--outer-warmup``."""
    (rate, final_momentum), warmup = options.outer_step, options.outer_warmup
    if not (final_momentum and warmup):
        return optax.sgd(rate, final_momentum or None, nesterov=True)

    def momentum(rounds_before: jax.Array) -> jax.Array:
        progress = jnp.minimum(1, (rounds_before + 1) / warmup)
        # Momentum m amplifies updates by 1 / (1 - m). Increase that factor linearly.
        return 1 - 1 / (1 + progress * final_momentum / (1 - final_momentum))

    return optax.inject_hyperparams(optax.sgd)(rate, momentum, nesterov=True)


def inner_optimizer(
    options: MethodOptions, rate: optax.Schedule, momentum: float
) -> optax.GradientTransformation:
    """Returns the optimizer that ``--optimizer`` selects. ``momentum`` applies only to SGD."""
    decay = options.weight_decay
    if options.optimizer == "sgd":
        return optax.chain(
            optax.trace(momentum) if momentum else optax.identity(),
            optax.add_decayed_weights(decay, decay_mask),
            optax.scale_by_learning_rate(rate),
        )
    if options.optimizer == "muon":
        # With `consistent_rms` Muon's updates have the size of AdamW's, so one rate serves both.
        return optax.contrib.muon(
            rate,
            weight_decay=decay,
            adam_b2=options.beta2,
            consistent_rms=0.2,
            muon_weight_dimension_numbers=muon_dimensions,
        )
    if options.fine_tuning and not decay:  # such checkpoints hold the state of `adam`
        return optax.adam(rate, b2=options.beta2)
    return optax.adamw(rate, b2=options.beta2, weight_decay=decay, mask=decay_mask)


def codec(options: MethodOptions) -> codecs.Codec | None:
    """The codec of ``--codec`` with its options, without error feedback; not for power_sgd."""
    name = options.codec_in_use
    if name == "none":
        return None
    make = getattr(codecs, name)
    if name in SPARSE:
        # Small models have small buckets; int8 values halve the number of bytes.
        return make(options.fraction, values=codecs.int8())
    given = {} if options.block is None else {"block": options.block}
    return make(**({"levels": options.levels} if name == "qsgd" else {}), **given)


def compression(options: MethodOptions) -> Compression:
    """The codec, with error feedback where that applies."""
    if options.codec == "power_sgd":
        return codecs.power_sgd(options.codec_rank)
    plain = codec(options)
    return error_feedback(plain) if plain is not None and options.feeds_back else plain


def topology(options: MethodOptions) -> str | None:
    """``--topology``, or the best one for the codec; None for the library's default."""
    if options.codec == "none":
        return None
    return options.topology or ("all_gather" if options.codec in SPARSE else None)


def _gradient_exchange(options: MethodOptions, workers: Workers) -> optax.GradientTransformation:
    """Methods that combine the gradients, before the optimizer."""
    if options.method == "adasum":
        return aggregate.adasum(workers, codec(options))
    exchange = compression(options), topology(options)
    if options.method == "backup":
        return aggregate.backup_workers(workers, options.backups or 1, log_normal(0.5), *exchange)
    return aggregate.mean_gradients(workers, *exchange)


def _model_exchange(options: MethodOptions, workers: Workers) -> optax.GradientTransformation:
    """Methods that combine all models after a round of local steps."""
    every, (rate, momentum) = options.interval, options.outer_step
    outer = outer_optimizer(options)
    if options.method == "sparse":
        density, delay = options.density or 1 / 32, options.steps_of_delay
        return aggregate.sparse_loco(workers, every, density, outer=outer, delay=delay)
    compressor, all_reduce = compression(options), topology(options)
    # With a warm-up, BMUF is built as DiLoCo below.
    if options.method == "bmuf" and not options.outer_warmup:
        return aggregate.bmuf(workers, every, momentum, rate, codec=compressor, topology=all_reduce)
    if options.method == "streaming-diloco":
        return aggregate.streaming_diloco(
            workers,
            every,
            options.fragments or min(2, every),
            outer,
            delay=options.steps_of_delay,
            mixing=options.mixing or 0.0,
            codec=compressor,
            topology=all_reduce,
            carry=options.mixing is None,
        )
    is_mean = options.method == "local" and rate == 1
    return aggregate.average_params(
        workers, every, None if is_mean else outer, compressor, all_reduce
    )


def _neighbor_exchange(options: MethodOptions, workers: Workers) -> optax.GradientTransformation:
    """Methods that mix the models over a graph."""
    default = "one_peer_exponential" if options.method == "push-sum" else "ring"
    graph = getattr(graphs, options.graph or default)
    if options.method == "push-sum":
        return aggregate.push_sum(workers, graph, codec(options))
    if options.method == "gossip":
        return aggregate.gossip(workers, graph, options.interval, codec=codec(options))
    coarse = min(0.3, 3 * options.fraction) if options.codec in SPARSE else 0.3
    gamma = options.gamma or (1.0 if options.codec_in_use in FINE else coarse)
    return aggregate.choco(workers, graph, codec(options), gamma)


def _compressed_adam(
    options: MethodOptions, rate: optax.Schedule, num_steps: int, workers: Workers
) -> optax.GradientTransformation:
    """1-bit Adam or 0/1 Adam."""
    freeze_step = options.freeze_step or max(1, num_steps // 5)
    settings: dict[str, Any] = {
        "b2": options.beta2,
        "eps": SIGN_EPS,
        "weight_decay": options.weight_decay,
        "codec": compression(options),
        "topology": topology(options),
    }
    if options.method == "one-bit-adam":
        return aggregate.one_bit_adam(workers, rate, freeze_step, **settings)
    # The interval doubles at a pace at which it reaches --every within the run.
    double_every = max(1, (num_steps - freeze_step) // (options.interval.bit_length() + 1))
    settings |= {"double_every": double_every, "max_interval": options.interval}
    return aggregate.zero_one_adam(workers, rate, freeze_step, **settings)

"""Warnings before training: options that are not used, and settings that are known to fail."""

from collections.abc import Iterator

from jdml.aggregate.outer_settings import outer_advice
from jdml.recipes.methods.options import MethodOptions, usual_outer_step
from jdml.recipes.methods.table import ADAMS, FINE, SPARSE, UNBIASED
from jdml.recipes.parse.fields import defaults_of, spelled

BELOW_4_BITS = ("int2", "one_bit", "terngrad", *SPARSE, "power_sgd")
OF_GRADIENTS = ("sync", "server", "adasum", "backup")
"""Methods that compress the gradients before the optimizer sees them."""


def method_advice(options: MethodOptions, num_steps: int, num_workers: int) -> list[str]:
    """Returns warnings about the distributed training method, its codec and its optimizer.

    Raises:
      ValueError: the method cannot work with this number of workers.
    """
    _check_workers(options, num_workers)
    return [
        *_unused_option_warnings(options),
        *_worker_warnings(options, num_workers),
        *_round_warnings(options, num_steps, num_workers),
        *(_compression_warnings(options) if num_workers > 1 else ()),
        *_optimizer_warnings(options),
    ]


def _check_workers(options: MethodOptions, num_workers: int) -> None:
    backups = options.backups or 1
    if options.method == "backup" and backups >= num_workers:
        raise ValueError(
            f"--backups {backups} needs at least {backups + 1} workers, but the mesh has "
            f"{num_workers}; add workers with --mesh.data, or use --method sync."
        )
    if options.elasticity and options.elasticity * num_workers >= 2:
        raise ValueError(
            f"--elasticity {options.elasticity} diverges with {num_workers} workers; it must be "
            f"below {2 / num_workers:.3g}, and is {0.9 / num_workers:.3g} by default."
        )


def _unused_option_warnings(options: MethodOptions) -> Iterator[str]:
    name, defaults = options.codec_in_use, defaults_of(MethodOptions)
    used = {
        "block": name != "none",
        "topology": name != "none",
        "fraction": name in SPARSE or options.method == "dgc",
        "levels": name == "qsgd",
        "codec_rank": name == "power_sgd",
    }
    for field, is_used in used.items():
        if not is_used and (value := getattr(options, field)) != defaults[field]:
            cause = "--method sparse" if options.method == "sparse" else f"--codec {name}"
            yield f"--{spelled(field)} {value} has no effect with {cause}."
    if name == "power_sgd" and not options.error_feedback:
        yield "--no-error-feedback has no effect: power_sgd always feeds its error back."


def _worker_warnings(options: MethodOptions, num_workers: int) -> Iterator[str]:
    if num_workers == 1 and options.method != "sync":
        yield (
            f"--method {options.method} has only one worker, so nothing is exchanged; add workers "
            "with --mesh.data, or use --method sync."
        )
    if options.method == "backup":
        yield (
            "--method backup simulates late workers by leaving out gradients at random; a step "
            "still waits for all devices."
        )


def _round_warnings(options: MethodOptions, num_steps: int, num_workers: int) -> Iterator[str]:
    """Yields warnings about rounds (the steps between two exchanges) and the outer optimizer."""
    method, every = options.method, options.interval
    if options.freeze_step and options.freeze_step >= num_steps:
        yield (
            f"--freeze-step {options.freeze_step} is not within the run's {num_steps} steps, so "
            "the variance is never fixed and few bytes are saved; use about a fifth of the steps."
        )
    if method in ADAMS:
        return
    num_rounds, rest = divmod(num_steps, every)
    if rest:
        fate = "are lost" if method == "server" else "are averaged only for the result"
        yield (
            f"{num_steps} steps are not a multiple of --every {every}: the last {rest} belong to "
            f"no round, and {fate}. Train for {(num_rounds + 1) * every} steps, or change --every."
        )
    rate, momentum = options.outer_step
    # A warm-up keeps the momentum low while rounds are few, and the usual rate suits any length.
    momentum_lacks_warmup = options.outer_momentum and not options.outer_warmup
    rate_exceeds_default = rate > usual_outer_step(options, num_workers).get("outer_rate", rate)
    if momentum_lacks_warmup or rate_exceeds_default or method == "sparse":
        yield from outer_advice(rate, momentum, num_rounds, sparse=method == "sparse")


def _compression_warnings(options: MethodOptions) -> Iterator[str]:
    name, method = options.codec_in_use, options.method
    if method in OF_GRADIENTS and name in BELOW_4_BITS and options.optimizer != "sgd":
        yield (
            f"--codec {name} compresses the gradients strongly before --optimizer "
            f"{options.optimizer}, which may learn slowly or diverge; use --codec int4, or "
            "--method local, which compresses after the optimizer."
        )
    if name in (*FINE, *UNBIASED, "power_sgd"):
        return
    if method in ("gossip", "push-sum"):
        yield (
            f"--method {method} sends whole models, which --codec {name} rounds coarsely; use "
            "--codec int8, or --method choco, which sends differences."
        )
    elif method not in ("choco", "dgc") and not options.feeds_back:
        yield (
            f"--codec {name} without error feedback loses what it rounds away, and usually ends at "
            "a higher loss; use --codec int8."
        )


def _optimizer_warnings(options: MethodOptions) -> Iterator[str]:
    if options.optimizer != "sgd":
        return
    peak, decay = options.schedule.peak, options.weight_decay
    if peak < 0.01 or peak * decay > 2e-3:
        fault = (
            "learns slowly"
            if peak < 0.01
            else f"shrinks the weights by {peak * decay:.1%} per step"
        )
        yield (
            f"--optimizer sgd with --schedule.peak {peak:g} and --weight-decay {decay:g} {fault}; "
            "try --schedule.peak 0.1 --weight-decay 0."
        )

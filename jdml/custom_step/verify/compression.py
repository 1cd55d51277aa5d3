"""Lets ``step.verify`` measure the error that compression by a codec adds to each gradient.

The codec comes from ``codec=``. With ``workers=``, where each model replica (*worker*) runs the
step by itself, it comes from ``mean_gradients``, a *method* of ``jdml.aggregate`` in the optimizer.

A *tap* is a gradient or a loss that the step has returned for ``verify``. A "sent" tap holds the
replicas' gradients before ``codec=``.
"""

import itertools
from typing import Any

import jax

from jdml._typing import PyTree
from jdml.aggregate.description import providing_wire, recording_updates
from jdml.aggregate.mean_gradients import MeanGradientsSettings
from jdml.communicate import Wire
from jdml.communicate.codecs import Codec
from jdml.communicate.compression import split_feedback
from jdml.communicate.uncompressed import is_selected
from jdml.custom_step.analysis.used_gradients import find_ignored_paths
from jdml.custom_step.options import CALLER
from jdml.custom_step.verify.outcomes import OutcomeNames
from jdml.custom_step.verify.tapped_program import TappedProgram
from jdml.custom_step.verify.taps import Tap, Taps, select
from jdml.sharding.mesh import WORKERS
from jdml.sharding.paths import leaves_with_paths
from jdml.step.verify.exchange_errors import CompressedMean, ExchangeCheck

_Shapes = dict[str, tuple[int, ...]]

_trace_identity = jax.make_user_context(None)
"""A part of JAX's cache keys, so that a jitted update runs again while its methods are listed."""


def measure_codecs(
    exchange: ExchangeCheck, program: TappedProgram, names: OutcomeNames, taps: Taps
) -> list[str]:
    """Adds the errors of one call's codecs to ``exchange``, and returns what they do not cover."""
    if program.signature.workers and program.mesh.shape[WORKERS] > 1:
        return _measure_methods(exchange, program, names, taps)
    if select(taps, "sent"):
        _measure_codec_option(exchange, program, names, taps)
    return []


def _measure_codec_option(
    exchange: ExchangeCheck, program: TappedProgram, names: OutcomeNames, taps: Taps
) -> None:
    """Compares the gradients that the step has received with those that it has sent."""
    compressed = [tap for tap in names.gradients if tap._replace(kind="sent") in taps]
    sent = {names.gradients[tap]: taps[tap._replace(kind="sent")] for tap in compressed}
    received = {names.gradients[tap]: taps[tap] for tap in compressed}
    exempt = [path for gradient in program.gradients for path in gradient.uncompressed.values()]
    codec = program.signature.layout.analysis.step.options.codec
    assert codec is not None
    mean = CompressedMean(codec, None, list(map(names.get_path, compressed)), exempt, owner=CALLER)
    exchange.measure(mean, sent, jax.random.key(0), received)


def _measure_methods(
    exchange: ExchangeCheck, program: TappedProgram, names: OutcomeNames, taps: Taps
) -> list[str]:
    """Sends the workers' gradients through the codec of each ``mean_gradients``."""
    workers = program.signature.workers
    assert workers is not None
    methods, means = _trace_methods(program)
    ignored = find_ignored_paths(program.signature.layout.analysis.trace.jaxpr)
    unmatched = list(names.gradients)
    not_compared = []
    for settings, shapes in means:
        matched = _match(program, shapes, unmatched)
        unmatched = [tap for tap in unmatched if tap not in matched.values()]
        codec, _ = split_feedback(settings.codec)
        if not isinstance(codec, Codec):  # such as PowerSGD, whose error has no bound to check
            continue
        if not matched:
            not_compared.append("the codec's error, as its input is no compared gradient")
        exempt = [path for path in matched if is_selected(settings.uncompressed, path)]
        compressed = [path for path in matched if path not in exempt and path not in ignored]
        sent = {}
        specs = []
        for path in compressed:
            name = names.gradients[matched[path]]
            sent[name] = taps[matched[path]]
            specs.append((name, workers.find_weight_spec(path, [sent[name].shape[1:]])))
        mean = CompressedMean(codec, settings.topology, compressed, exempt, tuple(specs))
        exchange.measure(mean, sent, jax.random.key(0))
    if methods:
        not_compared.append(f"{' and '.join(methods)} itself, which both sides run")
    return not_compared


def _trace_methods(
    program: TappedProgram,
) -> tuple[list[str], list[tuple[MeanGradientsSettings, _Shapes]]]:
    """Returns the names of the step's methods, and what each ``mean_gradients`` is given."""
    means = []

    def record(settings: MeanGradientsSettings, gradients: PyTree) -> None:
        means.append((settings, {path: x.shape for path, x in leaves_with_paths(gradients)}))

    layout = program.signature.layout
    mesh = layout.mesh.value if program.signature.sets_mesh else None
    # With `skip_mean`, each `mean_gradients` calls `record` instead of communicating.
    axes = {WORKERS: program.mesh.shape[WORKERS]}
    with (
        _trace_identity(object()),
        providing_wire(lambda _: Wire(jax.random.key(0), skip_mean=record)),
        recording_updates() as methods,
    ):
        layout.analysis.step.trace(layout.analysis.trace.jaxpr.in_avals, mesh, axes)
    return list(dict.fromkeys(method.name for method in methods)), means


def _match(program: TappedProgram, shapes: _Shapes, candidates: list[Tap]) -> dict[str, Tap]:
    """Returns path → gradient, for the first ``jdml.grad`` with all these paths and shapes."""
    for (site, _), taps in itertools.groupby(candidates, lambda tap: (tap.site, tap.call)):
        loss = program.signature.layout.analysis.sites[site].loss
        weights: list[Any] = loss.jaxpr.in_avals
        by_key = {(loss.paths[tap.position], weights[tap.position].shape): tap for tap in taps}
        if shapes.items() <= by_key.keys():
            return {path: by_key[path, shape] for path, shape in shapes.items()}
    return {}

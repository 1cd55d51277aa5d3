"""Measures what ``codec=``, or the codec of ``mean_gradients``, does to a step's gradients."""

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
from jdml.communicate.wire import OneMessage
from jdml.custom_step.analysis.used_gradients import find_ignored_paths
from jdml.custom_step.options import CALLER
from jdml.custom_step.verify.outcomes import OutcomeNames
from jdml.custom_step.verify.tapped_program import TappedProgram
from jdml.custom_step.verify.taps import Tap, Taps, select
from jdml.custom_step.workers.mapping import WorkerMapping
from jdml.sharding.mesh import WORKERS
from jdml.sharding.paths import leaves_with_paths
from jdml.step.verify.exchange_errors import CompressedMean, ExchangeCheck
from jdml.step.verify.result import advise_on_harm

_Shapes = dict[str, tuple[int, ...]]

_trace_identity = jax.make_user_context(None)
"""A part of JAX's cache keys, so that a jitted update runs again while its methods are listed."""


class CompressionCheck:
    """The errors of the codecs in one call of a step, given its taps.

    Attributes:
      exchange: The errors, by the names of the gradients.
      uncompressed: The paths that the user has exempted.
      not_compared: What these errors do not cover.
    """

    def __init__(self, program: TappedProgram, names: OutcomeNames, taps: Taps) -> None:
        self._program = program
        self._names = names
        self._analysis = program.signature.layout.analysis
        self.exchange = ExchangeCheck(program.mesh, OneMessage())
        self.uncompressed: list[str] = []
        self.not_compared: list[str] = []
        self._paths: dict[str, str] = {}  # name → the path that `uncompressed=` would select
        if program.signature.workers and program.mesh.shape[WORKERS] > 1:
            self._measure_methods(program.signature.workers, taps)
        elif select(taps, "sent"):
            self._measure_codec_option(taps)

    def advise(self) -> str:
        """Returns how to exempt the weights that a codec harms, or ``""`` if there are none."""
        errors = self.exchange.errors
        harmed = [self._paths[name] for name in errors if errors[name].is_harmful]
        if not harmed:
            return ""
        owner = "mean_gradients" if self._program.signature.workers else CALLER
        return advise_on_harm(list(dict.fromkeys(self.uncompressed + harmed)), owner)

    def _measure_codec_option(self, taps: Taps) -> None:
        """Compares the gradients that the step has received with those that it has sent."""
        sent = {}
        received = {}
        for tap, name in self._names.gradients.items():
            if tap._replace(kind="sent") in taps:
                sent[name] = taps[tap._replace(kind="sent")]
                received[name] = taps[tap]
                self._paths[name] = self._names.get_path(tap)
        for gradient in self._program.gradients:
            self.uncompressed += gradient.uncompressed.values()
        codec = self._analysis.step.options.codec
        assert codec is not None
        mean = CompressedMean(codec, None, list(sent), [])
        self.exchange.measure(mean, sent, jax.random.key(0), received=received)

    def _measure_methods(self, workers: WorkerMapping, taps: Taps) -> None:
        """Sends the workers' gradients through the codec of each ``mean_gradients``."""
        methods, means = self._trace_methods()
        ignored = find_ignored_paths(self._analysis.trace.jaxpr)
        unmatched = list(self._names.gradients)
        for settings, shapes in means:
            matched = self._match(shapes, unmatched)
            unmatched = [tap for tap in unmatched if tap not in matched.values()]
            codec, _ = split_feedback(settings.codec)
            if not isinstance(codec, Codec):  # For PowerSGD, no error is too large.
                continue
            if not matched:
                self.not_compared.append("the codec's error, as its input is no compared gradient")
            sent = {}
            specs = []
            for path, tap in matched.items():
                name = self._names.gradients[tap]
                if is_selected(settings.uncompressed, path):
                    self.uncompressed.append(path)
                elif path not in ignored:
                    sent[name] = taps[tap]
                    specs.append((name, workers.find_weight_spec(path, [taps[tap].shape[1:]])))
                    self._paths[name] = path
            if sent:
                mean = CompressedMean(codec, settings.topology, list(sent), [])
                self.exchange.measure(mean, sent, jax.random.key(0), tuple(specs))
        if methods:
            self.not_compared.append(f"{' and '.join(methods)} itself, which both sides run")

    def _trace_methods(self) -> tuple[list[str], list[tuple[MeanGradientsSettings, _Shapes]]]:
        """Returns the names of the step's methods, and what each ``mean_gradients`` is given."""
        means = []

        def record(settings: MeanGradientsSettings, gradients: PyTree) -> None:
            means.append((settings, {path: x.shape for path, x in leaves_with_paths(gradients)}))

        signature = self._program.signature
        mesh = signature.layout.mesh.value if signature.sets_mesh else None
        axes = {WORKERS: self._program.mesh.shape[WORKERS]}
        with (
            _trace_identity(object()),
            providing_wire(lambda _: Wire(jax.random.key(0), skip_mean=record)),
            recording_updates() as methods,
        ):
            self._analysis.step.trace(self._analysis.trace.jaxpr.in_avals, mesh, axes)
        return list(dict.fromkeys(method.name for method in methods)), means

    def _match(self, shapes: _Shapes, candidates: list[Tap]) -> dict[str, Tap]:
        """Returns path → gradient, for the first call that has all of these paths and shapes."""
        for (site, _), taps in itertools.groupby(candidates, lambda tap: (tap.site, tap.call)):
            weights: list[Any] = self._analysis.sites[site].loss.jaxpr.in_avals
            by_key = {(self._names.get_path(tap), weights[tap.position].shape): tap for tap in taps}
            if shapes.items() <= by_key.keys():
                return {path: by_key[path, shape] for path, shape in shapes.items()}
        return {}

"""The results of ``step.lower(...)`` and of its ``compile()``, which takes the step's arguments.

Both are instances of JAX's classes. The lowered step describes the user's arguments. The compiled
one describes its executable, which JAX may serialize, and whose arguments are two flat lists of
leaves: the donated ones and the others.
"""

import copy
import dataclasses
from collections.abc import Callable, Sequence
from typing import Any

import jax

from jdml._internals.stages import copy_stage, get_argument_type
from jdml._internals.tracing import is_outside_of_traces
from jdml.custom_step.arguments import get_leaf_types
from jdml.custom_step.options import CALLER
from jdml.custom_step.runner import StepRunner
from jdml.custom_step.runner_cache import RunnerMatch
from jdml.custom_step.signature import ProgramSignature
from jdml.step.capture.arguments import CallArguments
from jdml.step.capture.leaves import release_flax_cache

_ADVICE = "Lower it for these arguments, or call the step itself."


class LoweredStep(jax.stages.Lowered):
    """A step that has been lowered for one call. It holds no arrays of that call.

    Args:
      runner: Calls the planned program.
      call: The arguments of ``lower``.
      static: The indices of those that the user has declared static.
      run: Runs the step, given ``(args, kwargs, compiled step)``.
    """

    def __init__(
        self,
        runner: StepRunner,
        call: CallArguments,
        static: Sequence[int],
        run: Callable[[Sequence[Any], dict[str, Any], CompiledStep], Any],
    ) -> None:
        self._program = runner.planner.program.lower()
        copy_stage(self._program, self)
        self.args_info = _describe_arguments(self._program, runner.signature, call, static)
        self._runner = runner
        self._expected = _ExpectedCall(call, static)
        self._run = run

    @property
    def in_avals(self) -> Any:
        """The types in ``args_info``."""
        return jax.tree.map(get_argument_type, self.args_info)

    def compile(self, *args: Any, **kwargs: Any) -> CompiledStep:
        """Compiles the step, with the options of ``jax.stages.Lowered.compile``."""
        compiled = self._program.compile(*args, **kwargs)
        return CompiledStep(compiled, self._runner, self._expected, self._run)


class CompiledStep(jax.stages.Compiled):
    """Works like the step, but raises ``TypeError`` instead of compiling for other arguments."""

    def __init__(
        self,
        compiled: jax.stages.Compiled,
        runner: StepRunner,
        expected: _ExpectedCall,
        run: Callable[..., Any],
    ) -> None:
        copy_stage(compiled, self)
        self._runner = copy.copy(runner)
        self._runner.executable = compiled  # It may have compiler options of its own.
        self._expected = expected
        self._run = run

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        release_flax_cache()
        if not is_outside_of_traces():
            raise TypeError(
                f"{CALLER}: a compiled step cannot be called inside a JAX transformation, such as "
                "jit, vmap or scan. Call the step itself."
            )
        return self._run(*self._expected.add_static(args, kwargs), self)

    def match(self, call: CallArguments, leaves: Sequence[Any], is_joined: bool) -> RunnerMatch:
        """Checks a call. ``is_joined`` says whether the processes' batches have been joined."""
        runner = self._runner
        self._expected.check_structure(call)
        types = get_leaf_types(leaves)
        may_be_local = runner.spans_processes and not is_joined
        if not (may_be_local and runner.has_types_up_to_batch_size(types)):
            infos = runner.signature.layout.analysis.step.infos
            for info, given, planned in zip(infos, types, runner.global_types, strict=True):
                if given != planned:
                    raise TypeError(
                        f"{CALLER}: {info.path} is {_format_type(*given)}, but the step was "
                        f"compiled for {_format_type(*planned)}. {_ADVICE}"
                    )
        if not is_joined and not runner.has_traced_specs(leaves):
            raise TypeError(
                f"{CALLER}: the data has other Explicit shardings than the step was compiled for. "
                f"{_ADVICE}"
            )
        return runner, runner.find_misplaced(leaves)


class _ExpectedCall:
    """The structure and the static values of the arguments of ``lower``."""

    def __init__(self, call: CallArguments, static: Sequence[int]) -> None:
        self._names = call.names
        self._keywords = call.keywords
        self._structure = _get_structure(call)
        self._static = {index: call.originals[index] for index in static}

    def add_static(
        self, args: Sequence[Any], kwargs: dict[str, Any]
    ) -> tuple[list[Any], dict[str, Any]]:
        """Restores the order of the keywords, and the static arguments, which JAX leaves out."""
        num_positional = len(self._names) - len(self._keywords)
        positional = list(args)
        for index, value in self._static.items():
            if index >= num_positional:
                kwargs.setdefault(self._names[index], value)
            elif len(args) < num_positional:
                positional.insert(index, value)
        ordered = {name: kwargs[name] for name in self._keywords if name in kwargs}
        return positional, ordered | kwargs

    def check_structure(self, call: CallArguments) -> None:
        """Raises ``TypeError`` if a call differs in more than its arrays."""
        if call.names != self._names or _get_structure(call) != self._structure:
            raise TypeError(
                f"{CALLER}: the arguments ({', '.join(call.names)}) differ in their pytree "
                "structure or static values from those that the step was compiled for "
                f"({', '.join(self._names)}). {_ADVICE}"
            )


def _describe_arguments(
    program: jax.stages.Lowered,
    signature: ProgramSignature,
    call: CallArguments,
    static: Sequence[int],
) -> tuple[tuple[Any, ...], dict[str, Any]]:
    """Returns JAX's ``args_info`` for a call, with a ``State`` for an argument with NNX objects."""
    step = signature.layout.analysis.step
    leaves = []
    inputs = signature.ungroup_leaves(*program.args_info[0])
    for leaf, info in zip(inputs[: len(step.infos)], step.infos, strict=True):
        leaves.append(dataclasses.replace(leaf, donated=info.is_donated))
    variables, args = step.structure.unflatten(leaves)
    traced = set(range(len(args))).difference(static)
    by_name = call._replace(variables=variables, args=args).select_by_name(traced)
    keywords = {name: by_name.pop(name) for name in call.keywords if name in by_name}
    return tuple(by_name.values()), keywords


def _get_structure(call: CallArguments) -> tuple[Any, ...]:
    return call.graphdef, *call.modules, jax.tree.structure((call.variables, call.args))


def _format_type(shape: tuple[int, ...], dtype: Any) -> str:
    return f"{dtype}{list(shape)}"

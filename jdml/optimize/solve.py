"""``solve``: runs a method until its certificate is at most a tolerance."""

import contextlib
import functools
import math
import sys
import time
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from rich.console import Console
from rich.progress import Progress, SpinnerColumn, TextColumn, TimeElapsedColumn

from jdml._checks import check_number
from jdml.optimize.base import Method, Params, Problem, State

CHECKS = 256
"""Largest number of certificates computed in one call of the compiled program."""
SECONDS = 0.25
"""Target duration of one call. It is long compared with the time to dispatch the call, and short
enough for progress updates and interrupts."""


class History(NamedTuple):
    """Measurements during a run, one entry per check; the first entry is the starting point.

    Attributes:
      steps: int ``[checks]``, the number of steps taken so far.
      values: ``[checks]``, the objective.
      certificates: ``[checks]``, the certificate.
    """

    steps: np.ndarray
    values: np.ndarray
    certificates: np.ndarray


class Solution(NamedTuple):
    """The result of ``solve``.

    Attributes:
      params: The parameters.
      value: The objective at ``params``.
      certificate: The method's certificate at ``params``.
      num_steps: Number of steps taken.
      converged: Whether the certificate is at most ``tol``.
      history: See :class:`History`.
      state: The method's state, from which ``solve`` can continue.
      compile_seconds: Wall time of tracing and compiling; about 0 if the program was compiled
        before.
      seconds: Wall time of the rest of the call.
    """

    params: Params
    value: float
    certificate: float
    num_steps: int
    converged: bool
    history: History
    state: State
    compile_seconds: float
    seconds: float


def solve(
    problem: Problem,
    method: Method,
    tol: float = 1e-6,
    max_steps: int = 1000,
    *,
    params: Params | None = None,
    state: State | None = None,
    check_every: int | None = None,
    progress: bool | None = None,
) -> Solution:
    """Minimizes ``problem`` by ``method`` until its certificate is at most ``tol``.

    Each call of the compiled program takes as many steps as run in about a quarter of a second.
    The program is compiled once per process for each method and each set of shapes and dtypes.

    Examples:
      >>> import numpy as np
      >>> from jdml.models.linear import LinearProblem, l2, squared
      >>> from jdml.optimize import lbfgs, solve
      >>> x = np.random.default_rng(0).standard_normal((200, 2), np.float32)
      >>> problem = LinearProblem(x, 2 * x[:, 0] - x[:, 1], squared(), l2(1e-4))
      >>> solution = solve(problem, lbfgs(), tol=1e-4)
      >>> print(solution.converged, solution.params.w.round(2))
      True [ 2. -1.]

    Args:
      problem: The problem to minimize.
      method: The method to use.
      tol: Bound on the certificate, the quantity that ``method.certificate`` names; with 0, all
        ``max_steps`` steps are taken unless the certificate reaches 0 or the run diverges.
      max_steps: Largest number of steps, not counting earlier steps of ``state``.
      params: Starting point; ``problem.init()`` by default.
      state: A state to continue from, instead of ``params``.
      check_every: Number of steps between two certificates; by default the method decides.
      progress: Whether to show a line of progress; by default if standard error is a terminal.

    Returns:
      The solution. ``converged`` is False if ``max_steps`` were not enough, or if the objective or
      the certificate became NaN or infinite; ``state`` then has the last state.

    Raises:
      ValueError: the method does not support the loss or the penalty (the message lists methods
        that do), ``tol`` or ``max_steps`` is out of range, or the data are f64 and JAX does not
        have float64 enabled.
    """
    check_number("solve", "tol", tol)
    check_number("solve", "max_steps", max_steps, most=math.inf)
    check_number("solve", "check_every", check_every, least=1, optional=True)
    if params is not None and state is not None:
        raise ValueError("solve: got both params and state; expected one of them.")
    if problem.dtype == np.float64 and jnp.zeros(()).dtype != np.float64:
        raise ValueError(
            "solve: the problem is in float64, but float64 is disabled in JAX. Enable it with "
            'jax.config.update("jax_enable_x64", True) or `with jax.enable_x64():`, or build the '
            "problem from float32."
        )
    method.check(problem)
    problem = method.prepare(problem)
    every = min(check_every or method.check_every(problem), max(max_steps, 1))

    start = time.perf_counter()
    if state is None:
        params = problem.init() if params is None else params
        state = method.seeded(_compiled(method, "init", problem, params))
    run = _Run(state, *_compiled(method, "measure", problem, state))
    # This call takes no step: it only compiles the program.
    _advance(method, problem, run, tol, 0, 0, every)
    compiled = time.perf_counter()

    histories = [History(np.zeros(1, int), np.array([run.value]), np.array([run.certificate]))]
    taken = 0  # steps so far
    checks = 4  # certificates to compute in the next call
    with _line(progress, method, tol) as show:
        while run.certificate > tol and taken < max_steps and math.isfinite(run.value):
            before = time.perf_counter()
            run, steps, count, values, certificates = _advance(
                method, problem, run, tol, min(checks, CHECKS), max_steps - taken, every
            )
            num_checks = int(count)
            taken_before = taken
            taken = taken + int(steps)
            check_steps = np.minimum(taken_before + every * np.arange(1, num_checks + 1), taken)
            histories.append(
                History(
                    check_steps,
                    np.asarray(values)[:num_checks],
                    np.asarray(certificates)[:num_checks],
                )
            )
            spent = max(time.perf_counter() - before, 1e-6)
            # Size the next call to take about ``SECONDS``, but grow at most eightfold.
            checks = int(np.clip(checks * SECONDS / spent, 1, 8 * checks))
            show(taken, run)
        params = jax.block_until_ready(_compiled(method, "params", problem, run.state))
    end = time.perf_counter()

    history = History(*map(np.concatenate, zip(*histories, strict=True)))
    value, certificate = float(run.value), float(run.certificate)
    return Solution(
        params,
        value,
        certificate,
        taken,
        bool(certificate <= tol and math.isfinite(value)),
        history,
        run.state,
        compiled - start,
        end - compiled,
    )


class _Run(NamedTuple):
    state: Any
    value: jax.Array
    certificate: jax.Array


@functools.partial(jax.jit, static_argnames=("method", "name"))
def _compiled(method: Method, name: str, problem: Problem, argument: Any) -> Any:
    """Calls the method's function of this name, compiled once for all equal methods."""
    return getattr(method, name)(problem, argument)


@functools.partial(jax.jit, static_argnames="method")
def _advance(method: Method, problem: Problem, run: _Run, tol, checks, max_steps, every):
    """Takes up to ``checks * every`` steps; stops early if ``tol`` or ``max_steps`` is reached.

    Returns:
      The run, the number of steps taken, the number of checks, and the objective and certificate
      at each check, ``[CHECKS]``.
    """
    empty = jnp.zeros(CHECKS, run.value.dtype), jnp.zeros(CHECKS, run.certificate.dtype)

    def unfinished(carry):
        run, steps, count, *_ = carry
        # The loop also ends if the value or the certificate is NaN: NaN > tol is False.
        going = (run.certificate > tol) & jnp.isfinite(run.value)
        return going & (count < checks) & (steps < max_steps)

    def more(carry):
        run, steps, count, values, certificates = carry
        num = jnp.minimum(every, max_steps - steps)
        state = jax.lax.fori_loop(0, num, lambda _, s: method.step(problem, s), run.state)
        value, certificate = method.measure(problem, state)
        values, certificates = values.at[count].set(value), certificates.at[count].set(certificate)
        return _Run(state, value, certificate), steps + num, count + 1, values, certificates

    zero = jnp.zeros((), jnp.int32)
    loop = functools.partial(jax.lax.while_loop, unfinished, more)
    # A call without steps must also skip what XLA moves out of the loop, such as a Hessian.
    return jax.lax.cond(checks > 0, loop, lambda carry: carry, (run, zero, zero, *empty))


@contextlib.contextmanager
def _line(progress: bool | None, method: Method, tol: float):
    """Shows a line of progress on standard error; yields the function that updates it."""
    console = Console(stderr=True)
    if not (console.is_terminal if progress is None else progress):
        yield lambda steps, run: None
        return
    columns = SpinnerColumn(), TextColumn("{task.description}"), TimeElapsedColumn()
    with Progress(*columns, console=console, transient=sys.stderr.isatty()) as bar:
        task = bar.add_task(method.name, total=None)

        def show(steps: int, run: _Run) -> None:
            text = (
                f"{method.name}: step {steps}, objective {float(run.value):.10g}, "
                f"{method.certificate} {float(run.certificate):.2e} (until {tol:.0e})"
            )
            bar.update(task, description=text)

        yield show

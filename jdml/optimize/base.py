"""Interfaces for convex problems and their solvers (methods), and compatibility checks.

A method is a frozen dataclass. Its functions ``init`` and ``step`` are pure functions of the
problem and a state. ``measure`` returns the objective and a **certificate** of a state: a measure
of the distance to the minimum, such as the gradient norm or the duality gap, that is 0 only at a
minimum. ``solve`` takes steps until the certificate is at most ``tol``.

Every matmul uses ``precision="highest"``. By default GPUs round f32 operands to TF32 and TPUs
to bfloat16, and the certificate then stops falling long before the limit of f32.

Each ``*_refusal`` function returns the reason why a kind of method does not support a problem, or
None if it does.
"""

from typing import Any, ClassVar, Literal, Protocol

import jax
import jax.numpy as jnp
from jax.sharding import NamedSharding

from jdml.sharding.rules import list_spec_axes

Params = Any
State = Any


class Problem(Protocol):
    """The objective ``P(w, b) = (1/n) Σ_i s_i φ(a_i, y_i) + R(w)`` with margins ``a = X w + b``.

    φ is the loss, R the penalty, and s are the sample weights, whose sum is n. A problem is a
    pytree; ``jdml.models.linear.LinearProblem`` implements this interface. Parameters are a
    NamedTuple with leaves ``w`` and ``b`` (None without an intercept).

    ``rows`` is the data matrix X. ``slopes(margins)`` is the gradient of the mean loss with respect
    to the margins, and ``pull(v)`` pulls such a gradient back to the parameters: ``(Xᵀ v, Σ v)``.
    """

    rows: Any
    y: jax.Array
    loss: Any
    penalty: Any
    sample_weight: jax.Array
    intercept: bool

    @property
    def num_samples(self) -> int: ...
    @property
    def dtype(self) -> Any: ...
    def init(self) -> Params: ...
    def margins(self, params: Params) -> jax.Array: ...
    def pull(self, v: jax.Array) -> Params: ...
    def loss_at(self, margins: jax.Array) -> jax.Array: ...
    def slopes(self, margins: jax.Array) -> jax.Array: ...
    def value(self, params: Params) -> jax.Array: ...
    def loss_and_gradient(self, params: Params) -> tuple[jax.Array, Params]: ...
    def value_and_gradient(self, params: Params) -> tuple[jax.Array, Params]: ...
    def curvature_product(self, margins: jax.Array, change: Params) -> Params: ...
    def hessian(self, margins: jax.Array) -> jax.Array: ...
    def prox(self, params: Params, step: jax.Array | float) -> Params: ...


class Method:
    """Base class of the methods.

    Methods are frozen dataclasses, so that equal methods share one compiled program.

    Attributes:
      name: The name of the factory function.
      certificate: The name of the quantity that ``measure`` returns as the certificate.
      order: ``"first"`` or ``"second"`` (whether the method uses second derivatives).
      sampling: ``"deterministic"`` or ``"stochastic"``.
      space: ``"primal"`` or ``"dual"``.
      check_every: Number of steps between two certificates; more than 1 if a certificate costs
        more than a step.
    """

    name: ClassVar[str]
    certificate: ClassVar[str] = "gradient norm"
    order: ClassVar[str] = "first"
    sampling: ClassVar[str] = "deterministic"
    space: ClassVar[str] = "primal"

    def check_every(self, problem: Problem) -> int:
        return 1

    @classmethod
    def refusal(cls, problem: Problem) -> str | None:
        """The reason why this method cannot solve the problem; None if it can.

        By default, loss and penalty must be differentiable.
        """
        if not problem.loss.differentiable:
            return f"the {problem.loss.name} loss is not differentiable"
        if not problem.penalty.smooth:
            return f"the penalty {problem.penalty.name} is not differentiable"
        return None

    def check(self, problem: Problem) -> None:
        """Raises ``ValueError`` if this method cannot solve the problem; names those that can."""
        reason = self.refusal(problem)
        if reason is not None:
            able = ", ".join(methods_for(problem)) or "none"
            raise ValueError(
                f"{self.name} does not support the {problem.loss.name} loss with penalty "
                f"{problem.penalty.name}: {reason}. Methods that do: {able}."
            )

    def prepare(self, problem: Problem) -> Problem:
        """Converts the problem to the data layout that is fastest for this method; not traced."""
        return problem

    def init(self, problem: Problem, params: Params) -> State:
        """The state before the first step; traced."""
        raise NotImplementedError

    def seeded(self, state: State) -> State:
        """Puts the random key of the method's seed into the initial state.

        This function is not traced, and the seed is a field that is not compared. Methods that
        differ only in their seed therefore share one compiled program.
        """
        return state

    def step(self, problem: Problem, state: State) -> State:
        """One step; traced."""
        raise NotImplementedError

    def measure(self, problem: Problem, state: State) -> tuple[jax.Array, jax.Array]:
        """``(objective, certificate)`` of a state, scalars; traced.

        By default the certificate is ``stationarity``, from a pass over all samples.
        """
        params = self.params(problem, state)
        value, gradient = problem.loss_and_gradient(params)
        return value + problem.penalty.value(params.w), stationarity(problem, params, gradient)

    def params(self, problem: Problem, state: State) -> Params:
        """The parameters of a state that ``solve`` returns; traced."""
        return state.params


class Stochastic(Method):
    """Base class of the methods with a field ``seed``, whose state has a random ``key``."""

    seed: int
    sampling = "stochastic"

    def seeded(self, state: State) -> State:
        return state._replace(key=jax.random.key(self.seed))


def known_methods() -> list[type[Method]]:
    """All method classes of jdml that are imported, sorted by name."""

    def named_subclasses(cls):
        for sub in cls.__subclasses__():
            yield from named_subclasses(sub)
            if "name" in vars(sub) and sub.__module__.startswith("jdml."):
                yield sub

    return sorted(set(named_subclasses(Method)), key=lambda cls: cls.name)


def methods_for(problem: Problem) -> list[str]:
    """Names of the methods that can solve a problem."""
    return [cls.name for cls in known_methods() if cls.refusal(problem) is None]


def norm(tree: Params) -> jax.Array:
    """``|·|_2`` over all leaves."""
    return jnp.sqrt(dot(tree, tree))


def dot(a: Params, b: Params) -> jax.Array:
    """``<a, b>`` over all leaves, in the full precision of their dtype."""
    products = jax.tree.map(lambda x, y: jnp.vdot(x, y, precision="highest"), a, b)
    return sum(jax.tree.leaves(products))  # type: ignore[return-value]


def add(a: Params, scale: jax.Array | float, b: Params) -> Params:
    """``a + scale b``, leaf by leaf."""
    return jax.tree.map(lambda x, y: x + scale * y, a, b)


def stationarity(problem: Problem, params: Params, gradient: Params) -> jax.Array:
    """The gradient norm of the objective, or the prox-gradient norm if the penalty is not smooth.

    For a smooth penalty this is ``|∇P|``. Otherwise it is the norm of
    ``(w - prox_sR(w - s ∇f)) / s`` and of the derivative with respect to the intercept, where f is
    the mean loss and ``gradient`` is ∇f. Both are 0 only at a minimum. If the step s were long
    compared with w, the prox-gradient norm would be small everywhere. So s is a tenth of
    ``|w| / |∇f|``, which does not depend on the units of the data.
    """
    if problem.penalty.smooth:
        return norm(gradient._replace(w=gradient.w + problem.penalty.gradient(params.w)))
    w_norm, grad_norm = jnp.linalg.norm(params.w), jnp.linalg.norm(gradient.w)
    # For w = 0 any short step works. A gradient of 0 sets no scale, and the step is then 1.
    w_norm = jnp.where(w_norm > 0, w_norm, jnp.finfo(params.w.dtype).tiny ** 0.5)
    step = jnp.where(grad_norm > 0, 0.1 * w_norm / jnp.where(grad_norm > 0, grad_norm, 1.0), 1.0)
    moved = problem.prox(params._replace(w=params.w - step * gradient.w), step)
    return norm(gradient._replace(w=(params.w - moved.w) / step))


def proximal_refusal(problem: Problem) -> str | None:
    """Returns a rejection reason if the loss is not differentiable, else None.

    The penalty need not be differentiable, because every penalty has a proximal operator.
    """
    if not problem.loss.differentiable:
        return f"the {problem.loss.name} loss is not differentiable"
    return None


def bounded_refusal(problem: Problem) -> str | None:
    """Returns a rejection reason unless the loss is differentiable with bounded curvature."""
    if problem.loss.smoothness is None and problem.loss.differentiable:
        return (
            f"the step size needs a bound on the curvature, which the {problem.loss.name} loss "
            "does not have"
        )
    return proximal_refusal(problem)


def coordinate_refusal(problem: Problem) -> str | None:
    """Returns a rejection reason unless weights can be updated singly or in blocks."""
    if problem.loss.num_outputs is not None:
        return "it supports only losses with one margin per sample"
    if not problem.penalty.separable:
        return f"the penalty {problem.penalty.name} is not a sum over coordinates"
    return bounded_refusal(problem)


def one_by_one_refusal(problem: Problem, what: Literal["samples", "columns"]) -> str | None:
    """Returns a rejection reason unless samples or columns can be read one at a time.

    This requires all rows to be on one device. If the rows are sharded over a mesh, each access
    would need an all-reduce. A pass would then take n or d all-reduces, while methods that use all
    samples at once need one or two. The result would be correct, but much slower.
    """
    rows = problem.rows
    # in_turn() is a view with only the arrays that a loop over samples needs. Using it avoids
    # packing sparse rows for this check.
    if axes := mesh_axes(rows.in_turn() if hasattr(rows, "in_turn") else rows):
        names = ", ".join(map(repr, axes))
        return (
            f"it processes {what} one at a time, and the rows are divided over the mesh axis "
            f"{names}, so each step would be an exchange over the mesh; use the methods of "
            "jdml.aggregate.linear whose workers process their own part (cocoa, feature_cocoa), "
            "with jdml.models.linear.divide(problem, …)"
        )
    # Only a data matrix that is split into blocks for workers has a grid.
    if hasattr(rows, "grid"):
        return (
            f"it processes {what} one at a time, but the rows are divided into {rows.grid[0]} × "
            f"{rows.grid[1]} blocks; pass the problem that was not divided"
        )
    if not hasattr(rows, "in_turn"):
        return (
            "it needs single rows or columns, which a stream does not provide; use mini-batches "
            "(jdml.partition.sources.StreamBatches)"
        )
    return None


def mesh_axes(rows: Any) -> tuple[str, ...]:
    """The mesh axes, with more than one device, over which the rows are sharded."""
    ordered_axes: dict[str, None] = {}
    for leaf in jax.tree.leaves(rows):
        sharding = None if isinstance(leaf, jax.core.Tracer) else getattr(leaf, "sharding", None)
        if isinstance(sharding, NamedSharding):
            axes = list_spec_axes(sharding.spec)
            ordered_axes |= {axis: None for axis in axes if sharding.mesh.shape[axis] > 1}
    return tuple(ordered_axes)


def divided_refusal(problem: Problem, way: str) -> str | None:
    """Returns a rejection reason unless the data are partitioned over workers by ``way`` only.

    ``way`` is ``"sample"`` or ``"feature"``.
    """
    rows = problem.rows
    if not hasattr(rows, "each"):
        return (
            "the problem is not divided over workers; divide it with "
            f"jdml.models.linear.divide(problem, {way}s=…)"
        )
    sample_shards, feature_shards = rows.grid
    other_shards = feature_shards if way == "sample" else sample_shards
    if other_shards > 1:
        return (
            f"the problem is divided by sample and feature ({sample_shards} × {feature_shards}); "
            f"expected a partition by {way} only"
        )
    return None

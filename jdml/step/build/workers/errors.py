"""Translates obscure tracing errors of a loss or an Optax chain into messages with a remedy.

jdml runs both under ``shard_map`` or ``vmap`` over the workers, where code that works on one device
can fail. ``workers`` is their mesh axis, and is empty if nothing is mapped. Each ``Failure``
recognizes one of JAX's errors; all others pass unchanged.
"""

import contextlib
from collections.abc import Iterator

import optax

from jdml._internals.errors import Failure, is_of_unbound_axis, place_of_branch, unbound_axis
from jdml._typing import PyTree
from jdml.compiler.gradient_passes.differentiation import WorkerAxis


@contextlib.contextmanager
def explain_chain_errors(workers: WorkerAxis, params: PyTree) -> Iterator[None]:
    """Adds explanations to errors that are caused by a wrong combination of transformations."""
    try:
        yield
    except TypeError as error:
        if not Failure.BRANCHES_VARY_UNEQUALLY.matches(error):
            raise
        if not Failure.BRANCH_OF_OPTAX.matches(error):
            where = place_of_branch(error)
            raise ValueError(
                f"step: the branches of the jax.lax.cond{where} have different types: one "
                "returns values that are equal on all workers, the other each worker's own. Use "
                "branch(due, if_true, if_false) of jdml.communicate.branch, or choose, which also "
                "counts the bytes of each branch. The condition must be equal on all workers."
            ) from error
        if "_accumulation.py" in place_of_branch(error):  # The file that defines optax.MultiSteps.
            raise ValueError(
                "step: optax.MultiSteps cannot accumulate gradients that differ between workers. "
                "Leave it out, and pass accumulate=k with a batch that is k times as large. The "
                "run's length and a method's every= then count updates, not micro-batches."
            ) from error
        raise ValueError(
            "step: optax.apply_if_finite, or another condition in Optax, may differ between the "
            "workers here. Exchange gradients first: "
            f"optax.chain(mean_gradients({workers!r}), optax.apply_if_finite(...)). If the workers "
            "train separately, pass skip_not_finite=True instead, or use optax.zero_nans(). "
            f"({str(error).splitlines()[0]})"
        ) from error
    except AssertionError as error:
        if not Failure.SHAPE_OF_VARYING.matches(error):
            raise
        raise ValueError(
            "step: the chain makes an array from the result of jax.eval_shape, which JAX cannot do "
            "for values that differ between workers. If that is optax.MultiSteps inside "
            "parameter_server, use its push_every=k, or accumulate=k."
        ) from error
    except NotImplementedError as error:
        if not Failure.CLOSES_OVER_EXPLICIT.matches(error):
            raise
        raise ValueError(
            "step: the chain holds an array with Explicit axes, which JAX cannot use on a "
            "worker. Create the chain and its schedules within jax.set_mesh(None), or use NumPy."
        ) from error
    except AttributeError as error:
        # optax.lookahead reads `params.fast`, which plain parameters lack.
        if error.name != "fast":
            raise
        raise ValueError(
            "init: optax.lookahead trains a pair of parameters; pass "
            "optax.LookaheadParams.init_synced(params) to init. The loss gets the fast parameters."
        ) from error
    except (NameError, ValueError) as error:
        if Failure.OTHER_MESH.matches(error):
            raise ValueError(
                "step: the chain holds an array of another mesh, or with Explicit axes. Create the "
                "chain and its schedules within jax.set_mesh(None), or use NumPy."
            ) from error
        if not workers and (axis := unbound_axis(error)):
            raise ValueError(
                f"make_step: the chain exchanges between workers on axis {axis!r}, but "
                "workers=None runs one program, whose gradient is already that of the whole batch. "
                f"Use a plain optimizer, or workers={axis!r}."
            ) from error
        if not isinstance(params, optax.LookaheadParams):
            raise
        raise ValueError(
            "make_step: optax.lookahead is inside the chain, whose other parts get only the "
            "gradients of the fast parameters. Put it around them: "
            f"optax.lookahead(optax.chain(...), ...). ({str(error).splitlines()[0]})"
        ) from error


@contextlib.contextmanager
def explain_axis_errors(workers: WorkerAxis) -> Iterator[None]:
    """Explains errors of a loss that names an unknown axis, or constrains over the workers."""
    try:
        yield
    except ValueError as error:
        if not Failure.CONSTRAINS_MAPPED_AXIS.matches(error):
            raise
        raise ValueError(
            f"loss_fn: a with_sharding_constraint names a mapped axis, such as {workers!r}; the "
            "loss sees one worker's samples. Put None in its place, or use jit_step."
        ) from error
    except NameError as error:
        if not is_of_unbound_axis(error):
            raise
        if not workers:
            raise ValueError(
                f"loss_fn: {str(error).splitlines()[0].split('. ')[0]}. The loss is one program on "
                "the whole batch, so its means and statistics already cover all samples. Leave "
                "out the axis name, as on one device."
            ) from error
        raise ValueError(
            f"loss_fn: {str(error).splitlines()[0].split('. ')[0]}. The loss runs on each worker "
            f"of axis {workers!r} and may use only this axis name: "
            f"BatchNorm(axis_name={workers!r}) computes its statistics over all samples, also "
            "those sharded over batch_axes. Or give the mesh axis the name that the model uses."
        ) from error

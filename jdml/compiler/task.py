"""The input of the planner: a pure loss, the shapes of its arguments, and the user's options.

The Trainer's ``Task`` extends this with the model and the optimizer. ``jdml.jit`` extends it for
each loss that a custom training step differentiates.
"""

import abc
import dataclasses
import functools
import weakref
from collections.abc import Callable, Hashable, Mapping, MutableMapping
from typing import Any, Literal, Self

import jax
from jax.extend.core import Jaxpr

from jdml._typing import PyTree
from jdml.communicate.codecs import Codec
from jdml.compiler.options import PlanOptions
from jdml.sharding.batches.samples import batch_size_gcd, describe_examples, list_batch_sizes
from jdml.sharding.mesh import WORKERS
from jdml.sharding.paths import leaves_with_paths
from jdml.tracing.primitives import get_named_axes
from jdml.tracing.walk import walk_equations

PureLoss = Callable[[PyTree, PyTree, PyTree, jax.Array], tuple[jax.Array, tuple[Any, PyTree]]]
"""``(params, model_state, batch, key) -> (loss, (metrics, model_state))``, as for ``make_step``."""

NetworkRemedy = Literal["codec", "fsdp codec", "local steps", "pipeline"]


@dataclasses.dataclass(frozen=True, kw_only=True, eq=False)
class LossTask(abc.ABC):
    """A loss to plan.

    Attributes:
      loss: The pure loss with mixed precision and device-specific kernels, but no other rewrites.
      params, model_state, batch: The shapes of the loss's arguments; the batch is global.
      trained: The parameters in the training state, with None for the others.
      has_workers: Whether the optimizer communicates between positions on the ``data`` axis.
      scales_loss: Whether the step has a loss scale.
      options: The user's options, with ``frozen`` narrowed to the parameters not in ``trained``.
      notes: Messages on behavior that might surprise the user.
      prices_codec: Whether the cost model sends the gradients through :attr:`data_codec`.
      is_for_example: False if the task is for a batch whose shapes differ from the first one's.
      min_size_for_seq: The size from which ``seq`` shards a weight that FSDP does not.
    """

    loss: PureLoss
    params: PyTree
    model_state: PyTree
    batch: PyTree
    trained: PyTree
    has_workers: bool
    scales_loss: bool
    options: PlanOptions
    notes: tuple[str, ...] = ()
    prices_codec: bool = True
    is_for_example: bool = True
    min_size_for_seq: int = 0
    # A cache of jaxprs, keyed by loss and then by batch shapes. Copies from ``replace`` share it.
    _traces: MutableMapping[PureLoss, dict[Hashable, Jaxpr]] = dataclasses.field(
        default_factory=weakref.WeakKeyDictionary, repr=False
    )

    def replace(self, **changes: Any) -> Self:
        """Returns a copy with the given fields changed."""
        return dataclasses.replace(self, **changes)

    def with_notes(self, *lines: str) -> Self:
        """Returns a copy with these messages appended to :attr:`notes`."""
        return self.replace(notes=(*self.notes, *lines))

    @abc.abstractmethod
    def count_optimizer_bytes(self, num_workers: int) -> float:
        """Returns the device memory of one worker's state, apart from the loss's arguments."""

    def for_mesh_search(self, num_devices: int) -> Self:
        """Returns the task whose costs the mesh search should compare.

        It prices no codec. Times influence the rematerialization, and so which meshes count as
        wasteful, but the number of workers must not depend on the codec.
        """
        return self if self.data_codec is None else self.replace(prices_codec=False)

    @property
    def data_codec(self) -> Codec | None:
        """The codec through which all gradients cross the ``data`` axis, if there is one."""
        return None

    @property
    def has_error_feedback(self) -> bool:
        """Whether each worker keeps the errors of :attr:`data_codec`."""
        return False

    @property
    def caller(self) -> str:
        """The name that prefixes errors and warnings."""
        return self.options.caller

    @property
    def is_traced(self) -> bool:
        """Whether ``loss`` evaluates a jaxpr, and so takes only the shapes of ``batch``."""
        return False

    @property
    def has_fixed_parts(self) -> bool:
        """Whether the given ``micro_batches`` have separate losses even without a pipeline."""
        return self.is_traced and self.options.loss_per_part

    @property
    def param_paths(self) -> list[str]:
        """The user's name for each leaf of ``params``."""
        return [path for path, _ in leaves_with_paths(self.params)]

    @property
    def allows_stages(self) -> bool:
        """Whether the mesh search may choose a pipeline."""
        return False

    @property
    def plans_micro_batches(self) -> bool:
        """Whether the mesh search may give a pipeline more micro-batches than the default."""
        # The cost model assumes the default schedule.
        return self.options.micro_batches is None and self.options.schedule is None

    @property
    def network_remedies(self) -> Mapping[NetworkRemedy, str]:
        """What the user can write to wait less for the network; nothing if one is in use.

        The texts are templates. ``{mesh}`` is the argument ``mesh=`` and a comma, if it is needed.
        ``{micro_batches}`` is a pipeline's count, and ``{every}`` the steps of a round.
        """
        return {}

    @property
    def prefers_data_parallelism(self) -> bool:
        """Whether the user has chosen a method or codec for ``data``, which is then maximized."""
        return self.has_workers

    @property
    def has_exact_layouts(self) -> bool:
        """Whether every layout gives the same result; not so with workers or a codec."""
        has_codec = self.options.fsdp_codec is not None
        return not (self.prefers_data_parallelism or self.loss_per_worker or has_codec)

    @property
    def trusts_low_estimates(self) -> bool:
        """Whether a step with a low estimate runs even if the compiler finds it too large."""
        return False

    @property
    def loss_per_worker(self) -> bool:
        """Whether each worker computes a separate loss on its shard of the batch."""
        return False

    @property
    def loss_axes(self) -> list[str]:
        """The axes that the loss may name in collectives."""
        return [WORKERS] if self.loss_per_worker else []

    @property
    def accumulate(self) -> int:
        """The number of micro-batches that the user requested, or 1 for ``"auto"``."""
        given = self.options.accumulate
        return 1 if given == "auto" else given

    @property
    def may_accumulate(self) -> bool:
        """Whether ``accumulate="auto"``, and no option rules out exact gradient accumulation."""
        options = self.options
        splits_loss = options.loss_per_part or options.privacy is not None
        return options.accumulate == "auto" and not splits_loss

    @property
    def checks_memory(self) -> bool:
        """Whether the step's memory is planned, which is impossible for a user-defined pipeline."""
        return self.options.limits_memory and not self.has_custom_pipeline

    @functools.cached_property
    def has_custom_pipeline(self) -> bool:
        """Whether the user's loss communicates over the ``stage`` axis itself."""
        # Neither a rewrite nor another batch changes the answer, so any existing trace serves.
        existing = (jaxpr for by_batch in self._traces.values() for jaxpr in by_batch.values())
        jaxpr = next(existing, None) or self.jaxpr
        return any("stage" in get_named_axes(equation) for equation in walk_equations(jaxpr))

    @property
    def auto_shards_activations(self) -> bool:
        """Whether jdml shards the activations, which planning ``seq`` or ``stage`` requires."""
        return self.options.rules is None and self.options.constrain_activations

    @property
    def sample_dims(self) -> PyTree:
        """The batch dimension of each leaf of the batch."""
        return self.options.sample_dims

    @property
    def batch_size(self) -> int:
        """The global batch size; if the leaves differ in it, their greatest common divisor."""
        return batch_size_gcd(self.batch, self.sample_dims)

    def count_examples(self) -> int:
        """Returns the largest number of examples in a leaf; a graph's nodes and edges differ."""
        return max(list_batch_sizes(self.batch, self.sample_dims), default=1)

    def describe_examples(self) -> str:
        """Returns a clause that names the user's arrays with examples, and ``sample_dims=``."""
        return describe_examples(self.batch, self.sample_dims)

    @property
    def loss_keywords(self) -> dict[str, Any]:
        """The keyword arguments that ``infer_specs`` and ``explain_specs`` need for this loss."""
        return {"model_state": self.model_state, "sample_dims": self.sample_dims}

    @property
    def jaxpr(self) -> Jaxpr:
        """The cached jaxpr of ``loss``, traced with ``loss_axes`` bound to size 1."""
        leaves, structure = jax.tree.flatten(self.batch)
        traces = self._traces.setdefault(self.loss, {})
        leaf_types = tuple((leaf.shape, leaf.dtype) for leaf in leaves)
        batch_type = (structure, leaf_types)
        if batch_type not in traces:
            trace = jax.make_jaxpr(self.loss, axis_env=[(axis, 1) for axis in self.loss_axes])
            key = jax.eval_shape(jax.random.key, 0)
            traces[batch_type] = trace(self.params, self.model_state, self.batch, key)
        return traces[batch_type]

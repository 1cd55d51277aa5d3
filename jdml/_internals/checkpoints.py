"""The private parts of Orbax with which checkpoints are written and read."""

import dataclasses
import inspect
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np
import orbax.checkpoint as ocp
from etils import epath
from jax.sharding import Sharding


class ArrayChunks(NamedTuple):
    """A global array's type, and ``(position, values)`` of the chunks that this process writes."""

    shape: tuple[int, ...]
    dtype: np.dtype[Any]
    sharding: Sharding
    chunk_shape: tuple[int, ...]
    chunks: Sequence[tuple[tuple[slice, ...], np.ndarray]]


class ChunkWriter:
    """Writes arrays from host memory; ``infos`` and ``args`` are as for ``ArrayHandler.serialize``.

    Attributes:
      metadata_store: The ``array_metadata_store`` for the handler that uses this writer.
    """

    def __init__(self) -> None:
        # All names are imported here, so that a missing one is found before a save has started.
        from orbax.checkpoint._src.metadata.array_metadata import RANDOM_KEY_IMPL
        from orbax.checkpoint._src.metadata.array_metadata_store import Store
        from orbax.checkpoint._src.serialization.jax_array_handlers import (
            _async_serialize_replica_slices,
            _async_serialize_shardings,
        )
        from orbax.checkpoint._src.serialization.replica_slices import ReplicaSlice, ReplicaSlices

        # Without a primary host, no process polls for the folder that process 0 creates.
        self.metadata_store = Store(primary_host=None)
        self._key_kind_field = RANDOM_KEY_IMPL
        self._serialize_slices = _async_serialize_replica_slices
        self._serialize_shardings = _async_serialize_shardings
        self._make_slice = ReplicaSlice
        self._make_slices = ReplicaSlices

    async def write_shardings(self, shardings: Sequence[Sharding], infos: Sequence[Any]) -> None:
        """Writes the file with the arrays' shardings, in process 0."""
        await self._serialize_shardings(shardings, infos, primary_host=0)

    async def write_chunks(
        self,
        arrays: Sequence[ArrayChunks],
        infos: Sequence[Any],
        args: Any,
        key_kinds: Mapping[str, str],
    ) -> None:
        """Writes the chunks; ``key_kinds`` maps the name of each random key to its generator."""
        await self._serialize_slices(
            [self._to_replica_slices(array) for array in arrays],
            infos,
            args,
            primary_host=0,
            metadata_key=None,
            array_metadata_store=self.metadata_store,
            enable_replica_parallel_separate_folder=False,
            use_replica_parallel=True,
            ext_metadata={name: {self._key_kind_field: kind} for name, kind in key_kinds.items()},
        )

    def _to_replica_slices(self, array: ArrayChunks) -> Any:
        slices = [self._make_slice(position, values, None) for position, values in array.chunks]
        return self._make_slices(
            global_shape=array.shape,
            local_shape=array.chunk_shape,
            sharding=array.sharding,
            dtype=array.dtype,
            is_on_host=True,
            replica_slices=slices,
        )


def make_first_process_store() -> Any:
    """Returns a store that reads the kinds of random keys from one file, not one per process."""
    from orbax.checkpoint._src.metadata.array_metadata_store import Store

    class FirstProcessStore(Store):
        async def read(self, checkpoint_dir: epath.Path, process_index: int | None = None) -> Any:
            found = await super().read(checkpoint_dir, process_index or 0)
            return {0: found} if found and process_index is None else found

    return FirstProcessStore()


def make_composite_handler(
    items: ocp.handlers.CheckpointHandlerRegistry, options: Mapping[str, Any]
) -> ocp.CompositeCheckpointHandler:
    """Returns a handler of several items, with the same ``options`` as its checkpointer."""
    # The class of these options is private, but the argument's default value is an instance of it.
    parameters = inspect.signature(ocp.CompositeCheckpointHandler.__init__).parameters
    composite = dataclasses.replace(parameters["composite_options"].default, **options)
    return ocp.CompositeCheckpointHandler(composite_options=composite, handler_registry=items)


def get_kvstore_spec_builder() -> Callable[..., Any]:
    """Returns Orbax's function from a folder and an array's name to a TensorStore kvstore spec."""
    from orbax.checkpoint._src.serialization import tensorstore_utils

    return tensorstore_utils.build_kvstore_tspec


def set_kvstore_spec_builder(build: Callable[..., Any]) -> None:
    """Replaces the function of :func:`get_kvstore_spec_builder` for the whole process."""
    from orbax.checkpoint._src.serialization import tensorstore_utils

    tensorstore_utils.build_kvstore_tspec = build


def make_tensorstore_context() -> Any:
    """Returns a new TensorStore context, like the one with which Orbax reads and writes arrays."""
    from orbax.checkpoint._src.serialization import tensorstore_utils

    return tensorstore_utils.get_ts_context(use_ocdbt=True)


def set_tensorstore_resource(name: str, spec: Any) -> None:
    """Adds a resource to the contexts of :func:`make_tensorstore_context` in the whole process."""
    from orbax.checkpoint._src.serialization import tensorstore_utils

    tensorstore_utils._DEFAULT_OCDBT_TS_CONTEXT[name] = spec

"""Data sources: samples from arrays and files, or drawn indefinitely from a distribution."""

# base.py defines the interface of a source. stream.py reads files larger than memory.

from jdml.partition.sources.base import PlacedBatches, Source
from jdml.partition.sources.libsvm import Examples, read_libsvm
from jdml.partition.sources.minibatches import StreamBatches
from jdml.partition.sources.npy import NpyRows, SharedArrays, share
from jdml.partition.sources.offline import Offline
from jdml.partition.sources.online import Online, gaussian_logistic
from jdml.partition.sources.stream import (
    ArrayStream,
    Chunk,
    LibsvmStream,
    NpyStream,
    Stream,
    accumulate,
)
from jdml.partition.sources.streamed_rows import StreamedRows

__all__ = [
    # In memory
    "Offline",
    "read_libsvm",
    "share",
    # Drawn without end
    "Online",
    "gaussian_logistic",
    # Larger than memory
    "LibsvmStream",
    "StreamBatches",
    "StreamedRows",
    "accumulate",
    # Not in the reference: types of arguments and results, errors, and what pages mention
    "PlacedBatches",
    "Source",
    "Examples",
    "NpyRows",
    "SharedArrays",
    "ArrayStream",
    "Chunk",
    "NpyStream",
    "Stream",
]

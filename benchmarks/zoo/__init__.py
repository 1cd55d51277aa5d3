"""Small models in plain JAX with the structures of public ones, for tests and for the benchmark.

    model = ZOO["unet"]()            # tiny: a step takes milliseconds
    loss, metrics = model.loss_fn(model.create(), model.batch, key)
    model = ZOO["unet"](large=True)  # real widths and few layers, as shapes, for compiling

``samples=`` changes the size of the batch. ``python -m benchmarks.zoo`` compiles the large models.
"""

from collections.abc import Callable

from benchmarks.zoo import images, language, recurrent, sparse
from benchmarks.zoo.model import Model

__all__ = ["ZOO", "Model"]

ZOO: dict[str, Callable[..., Model]] = {
    "gpt_loop": language.gpt_loop,
    "gpt_scan": language.gpt_scan,
    "tied_vocabulary": language.tied_vocabulary,
    "encoder_decoder": language.encoder_decoder,
    "joined_batches": language.joined_batches,
    "packed_documents": language.packed_documents,
    "vit": images.vit,
    "dit": images.dit,
    "clip": images.clip,
    "unet": images.unet,
    "resnet": images.resnet,
    "one_channel": images.one_channel,
    "fourier": images.fourier,
    "recommender": sparse.recommender,
    "graph": sparse.graph,
    "one_hot_experts": sparse.one_hot_experts,
    "ragged_experts": sparse.ragged_experts,
    "gru": recurrent.gru,
    "time_major": recurrent.time_major,
}

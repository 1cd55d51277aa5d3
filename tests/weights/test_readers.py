"""Published models are loaded, trained and exported; their libraries then compute the same.

The readers start from raw text or images, and from nothing but the exported folder.
"""

import functools
import json
import runpy
import shutil
from pathlib import Path

import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx
from safetensors.numpy import load_file, save_file
from sklearn.datasets import load_sample_images

import jdml
from tests.models.pretrained.hub import MODEL, serving
from tests.weights import published_models as models

pytestmark = [
    pytest.mark.slow,
    pytest.mark.peers,
    pytest.mark.filterwarnings("ignore", "error::jdml.WeightsWarning"),
]

MESH = {"fsdp": 2}
TEXTS = ["A wonderful, moving film.", "Zürich's 3 cinemas showed an unwatchable mess all week!"]


@pytest.fixture
def torch():
    torch = pytest.importorskip("torch")
    torch.manual_seed(0)
    with torch.no_grad():
        yield torch


def loss_fn(model, batch):
    return jnp.square(model(batch) - 1).mean()


def load_or_skip(load, *arguments, **table):
    try:
        return load(*arguments, **table)
    except FileNotFoundError as error:
        if "did not return" in str(error):  # the hub cannot be reached
            pytest.skip(str(error))
        raise


def tune_with_trainer(create, source, table, batch, out, rate=1e-5, **options):
    """Returns the outputs before and after three steps, and exports the model."""
    trainer = jdml.Trainer(create, loss_fn, optax.adam(rate), batch, mesh=MESH, **options)
    load_or_skip(trainer.load, source, **table)
    before = trainer.predict(batch)
    for _ in range(3):
        trainer.step(batch)
    trainer.export(out, like=source, **table)
    return before, trainer.predict(batch)


def tune_with_jit(create, source, table, batch, out, rate=1e-5):
    """Like ``tune_with_trainer``, with a custom step."""

    @functools.partial(jdml.jit, mesh=MESH)
    def step(model, optimizer, batch):
        optimizer.update(model, jdml.value_and_grad(loss_fn)(model, batch)[1])

    def predict():
        return np.asarray(nnx.jit(lambda model, x: model(x))(model, batch))

    model = load_or_skip(jdml.load, create, source, **table)
    optimizer = nnx.Optimizer(model, optax.adam(rate), wrt=nnx.Param)
    before = predict()
    for _ in range(3):
        step(model, optimizer, batch)
    jdml.export(model, out, like=source, **table)
    return before, predict()


def assert_reads_trained_model(outputs, before, after):
    # Both compute in float32, and sum in different orders.
    tolerance = 1e-4 * abs(after).max()
    np.testing.assert_allclose(outputs, after, atol=tolerance, rtol=0)
    assert abs(after - before).max() > 100 * tolerance


def tokenize(path, tensor_type, **options):
    tokenizer = pytest.importorskip("transformers").AutoTokenizer.from_pretrained(path)
    batch = tokenizer(TEXTS, return_tensors=tensor_type, **(options or {"padding": True}))
    return {name: batch[name] for name in ("input_ids", "attention_mask")}


def test_wordpiece_and_flax_adapters_with_an_empty_cache(torch, tmp_path, monkeypatch):
    name, out = "distilbert/distilbert-base-uncased-finetuned-sst-2-english", tmp_path / "out"
    batch = tokenize(name, "np")
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_CACHE", str(tmp_path / "cache"))
    frozen = jdml.train.all_but("/lora/")
    outputs = tune_with_trainer(
        models.DistilBert, name, models.DISTILBERT, batch, out, 1e-3, frozen=frozen
    )
    reader = pytest.importorskip("transformers").AutoModelForSequenceClassification
    logits = reader.from_pretrained(out)(**tokenize(out, "pt")).logits
    assert_reads_trained_model(logits, *outputs)


def test_bpe_with_both_copies_of_the_embedding(torch, tmp_path):
    name, source, out = "distilbert/distilgpt2", tmp_path / "source", tmp_path / "out"
    # The published files, but with a copy for the head, and without the merged tokenizer.json.
    original = load_or_skip(jdml.load, models.DistilGpt2, name, **models.DISTILGPT2)
    file = jdml.export(original, source, like=name, **models.DISTILGPT2)
    tensors = load_file(file)
    save_file(tensors | {"lm_head.weight": tensors["transformer.wte.weight"]}, file)
    (source / "tokenizer.json").unlink()

    options = {"truncation": True, "max_length": 6}
    table = models.DISTILGPT2 | {"skip": "/attn/bias|lm_head"}
    outputs = tune_with_jit(models.DistilGpt2, source, table, tokenize(name, "np", **options), out)
    reader = pytest.importorskip("transformers").AutoModelForCausalLM.from_pretrained(out)
    assert_reads_trained_model(reader(**tokenize(out, "pt", **options)).logits, *outputs)


def test_sentencepiece(torch, tmp_path):
    name = "google-t5/t5-small"
    batch = tokenize(name, "np")
    outputs = tune_with_jit(models.T5Encoder, name, models.T5_ENCODER, batch, tmp_path, 1e-3)
    assert (tmp_path / "spiece.model").exists()
    reader = pytest.importorskip("transformers").AutoModelForSeq2SeqLM.from_pretrained(tmp_path)
    states = reader.encoder(**tokenize(tmp_path, "pt")).last_hidden_state
    assert_reads_trained_model(states, *outputs)


def photographs():
    image = pytest.importorskip("PIL.Image")
    return [image.fromarray(x) for x in load_sample_images().images]


def test_timm(torch, tmp_path):
    # A package of the peers hides the folder of the examples from imports.
    example = runpy.run_path(str(Path(__file__).parents[2] / "examples/fine_tune.py"))

    def read(name):
        model = timm.create_model(name, pretrained=True).eval()
        transform = timm.data.create_transform(**timm.data.resolve_model_data_config(model))
        return model, torch.stack([transform(x) for x in photographs()])

    timm, name = pytest.importorskip("timm"), "timm/resnet18.a1_in1k"
    images = read(f"hf-hub:{name}")[1].permute(0, 2, 3, 1).numpy()
    table = {"rename": example["FROM_TORCH"], "transpose": "kernel", "skip": "num_batches"}
    outputs = tune_with_trainer(lambda: example["ResNet"](1000), name, table, images, tmp_path)
    reader, inputs = read(f"local-dir:{tmp_path}")
    assert_reads_trained_model(reader(inputs), *outputs)


def pixels(size):
    processor = pytest.importorskip("diffusers.image_processor").VaeImageProcessor()
    return processor.preprocess(photographs(), height=size, width=size)


def assert_encodes_like(vae, images, outputs):
    assert_reads_trained_model(vae.encode(images).latent_dist.mean.permute(0, 2, 3, 1), *outputs)


def test_the_autoencoder_of_stable_diffusion(torch, tmp_path):
    name, images = "stabilityai/sd-vae-ft-mse", pixels(32)
    batch = images.permute(0, 2, 3, 1).numpy()
    outputs = tune_with_jit(models.VaeEncoder, name, models.VAE_ENCODER, batch, tmp_path)
    vae = pytest.importorskip("diffusers").AutoencoderKL.from_pretrained(tmp_path)
    assert_encodes_like(vae, images, outputs)


@pytest.mark.parametrize("variant", [None, "ema"])
def test_the_subfolder_of_a_pipeline_with_shards_and_variants(variant, torch, ask, tmp_path):
    diffusers, widths = pytest.importorskip("diffusers"), (32, 32)
    vae = diffusers.AutoencoderKL(
        down_block_types=["DownEncoderBlock2D"] * 2,
        up_block_types=["UpDecoderBlock2D"] * 2,
        block_out_channels=widths,
        layers_per_block=2,
    )
    unet = diffusers.UNet2DModel(8, 4, 4, block_out_channels=(32,) * 4, layers_per_block=1)
    pipeline = diffusers.LDMPipeline(vae, unet, diffusers.DDIMScheduler())
    hub, out, images = tmp_path / "hub", tmp_path / "out", pixels(16)
    pipeline.save_pretrained(hub, variant=variant, max_shard_size="300KB")
    if variant is None:
        pipeline.to(torch.float16).save_pretrained(hub, variant="fp16", max_shard_size="300KB")
    shutil.copytree(hub, out, ignore=shutil.ignore_patterns("vqvae"))
    with serving(hub) as (address, _):
        ask(address)
        outputs = tune_with_trainer(
            lambda: models.VaeEncoder(widths),
            f"{MODEL}/vqvae",
            models.VAE_ENCODER,
            images.permute(0, 2, 3, 1).numpy(),
            out / "vqvae",
            rate=1e-3,
        )
    tuned = diffusers.DiffusionPipeline.from_pretrained(out, variant=variant)
    assert_encodes_like(tuned.vqvae, images, outputs)


def test_fp8_is_dequantized_as_transformers_does(torch, tmp_path):
    transformers, source = pytest.importorskip("transformers"), tmp_path / "source"
    sizes = {"hidden_size": 32, "intermediate_size": 64, "num_attention_heads": 2}
    config = transformers.LlamaConfig(vocab_size=50, num_hidden_layers=1, **sizes)
    transformers.LlamaForCausalLM(config).save_pretrained(source)
    model, random = load_file(source / "model.safetensors"), np.random.default_rng(0)
    tensors = dict(model)
    for name in (name for name in model if "_proj" in name):
        rows, columns = model[name].shape
        tensors[name] = (1000 * model[name]).astype(jnp.float8_e4m3fn)
        tensors[f"{name}_scale_inv"] = random.random((rows // 16, columns // 8), np.float32) / 100
    save_file(tensors, source / "model.safetensors", {"format": "pt"})
    settings = {"quant_method": "fp8", "weight_block_size": [16, 8], "dequantize": True}
    fields = json.loads((source / "config.json").read_text())
    (source / "config.json").write_text(json.dumps(fields | {"quantization_config": settings}))

    jdml.export(jdml.load(model, source), tmp_path / "out", like=source)
    read = transformers.AutoModelForCausalLM.from_pretrained
    expected, found = (read(x)(torch.arange(8)[None]).logits for x in (source, tmp_path / "out"))
    np.testing.assert_array_equal(found, expected)

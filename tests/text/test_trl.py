"""The same files and models give the same ids, masks, losses and weights as in TRL's SFTTrainer.

docs/applications/text.md has the main intended differences. Unlike TRL, jdml also

- leaves spaces after an answer's end token out of the loss;
- gives an earlier answer whose reasoning the template drops a sample with that reasoning;
- converts arguments as JSON text, content in parts, ShareGPT's roles and tools without ``type``;
- puts the generation prompt before an answer even if the whole conversation lacks it;
- strips a text, keeps one start token, and ends it with the first id of generation_config.json;
- adds the end token after the last answer if the template has none.
"""

import json
import warnings

import jax
import numpy as np
import pytest
from flax import nnx

from jdml.models import add_lora, load_pretrained, load_tokenizer, merge_lora, save_adapters
from jdml.models.pretrained.load import pretrained_config
from jdml.recipes.finetune import FinetuneOptions
from jdml.recipes.layout.layout import choose_layout
from jdml.recipes.methods import ScheduleConfig, build_optimizer
from jdml.text import PackedBatches, prepare_documents, read_documents
from jdml.train import all_but
from tests.support.pretrained_folder import write_model

pytestmark = [pytest.mark.slow, pytest.mark.peers, pytest.mark.filterwarnings("ignore")]

TAGGED = (
    "{{ bos_token }}{{ mood }}{% for t in tools or [] %}{{ t | tojson }}{% endfor %}"
    "{% for m in messages %}[{{ m.role }}]{% if m.role == 'assistant' %}{% generation %}"
    "{{ m.content }}{% for c in m.tool_calls %}{{ c.function | tojson }}{% endfor %}<end>"
    "{% endgeneration %}{% else %}{{ m.content }}<end>{% endif %}{% endfor %}"
    "{% if add_generation_prompt %}[assistant]{% endif %}"
)
UNTAGGED = TAGGED.replace("{% generation %}", "").replace("{% endgeneration %}", "")
Q, A = {"role": "user", "content": "Tide?"}, {"role": "assistant", "content": "Löw."}
CALL = {"type": "function", "function": {"name": "tide", "arguments": {"port": "Oban"}}}
SHARED = [{"from": "user", "value": "Tide?"}, {"from": "assistant", "value": "Low."}]
FORMS = {
    "text": {"text": "The tide is low."},
    "text with its end": {"text": "The tide is low.<end>"},
    "pair": {"prompt": "The tide is", "completion": " low."},
    "messages": {"messages": [{"role": "system", "content": "Be brief."}, Q, A, Q, A]},
    "variables": {"messages": [Q, A], "chat_template_kwargs": {"mood": "calm"}},
    "ShareGPT": {"conversations": SHARED},
    "pair of messages": {"prompt": [Q, A, Q], "completion": [A]},
    "tools": {
        "messages": [
            Q,
            {"role": "assistant", "content": "", "tool_calls": [CALL]},
            {"role": "tool", "content": "4 m"},
            A,
        ],
        "tools": [{"type": "function", "function": {"name": "tide"}}],
    },
    "ids": {"input_ids": [5, 6, 7, 256], "labels": [-100, -100, 7, 256]},
}


@pytest.fixture(scope="module")
def base(tmp_path_factory):
    """A small model whose tokenizer adds a start token."""
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")
        pytest.importorskip("trl")
    import tokenizers

    folder = tmp_path_factory.mktemp("base")
    write_model(folder)
    model = tokenizers.Tokenizer.from_file(str(folder / "tokenizer.json"))
    model.post_processor = tokenizers.processors.TemplateProcessing(
        single="^ $A", special_tokens=[("^", model.token_to_id("^"))]
    )
    model.save(str(folder / "tokenizer.json"))
    about = {"tokenizer_class": "PreTrainedTokenizerFast", "eos_token": "<end>", "bos_token": "^"}
    (folder / "tokenizer_config.json").write_text(json.dumps(about | {"chat_template": TAGGED}))
    return folder


def trainer_of(base, file, model=None, **options):
    import datasets
    import transformers
    import trl

    rows = datasets.Dataset.from_json(str(file), cache_dir=str(file.parent / "cache"))
    if "conversations" in rows.column_names:  # assistant_only_loss needs the conversion first
        rows = rows.map(trl.data_utils.maybe_convert_to_chatml, remove_columns="conversations")
    arguments = trl.SFTConfig(
        output_dir=str(file.parent / "trl"),
        assistant_only_loss="messages" in rows.column_names,
        use_cpu=True,
        bf16=False,
        gradient_checkpointing=False,
        report_to=[],
        save_strategy="no",
        disable_tqdm=True,
        **options,
    )
    model = model or transformers.AutoModelForCausalLM.from_pretrained(base, dtype="float32")
    tokenizer = transformers.AutoTokenizer.from_pretrained(base)
    return trl.SFTTrainer(model, arguments, train_dataset=rows, processing_class=tokenizer)


def prepared(base, file, template, seq_len):
    tokenizer = load_tokenizer(base, template=template)
    return prepare_documents(read_documents(file), tokenizer, seq_len, file.parent / "prepared")


@pytest.mark.parametrize("form", FORMS)
def test_ids_and_masks_are_equal(base, tmp_path, form):
    file = tmp_path / "rows.jsonl"
    file.write_text(json.dumps(FORMS[form]))
    (theirs,) = trainer_of(base, file).train_dataset
    # TRL needs the tags to find answers, and never applies a template to a pair of texts.
    for template in [""] if form == "pair" else [TAGGED, UNTAGGED]:
        ids, counts = prepared(base, file, template, 256)[0]
        assert ids.tolist() == theirs["input_ids"]
        assert np.where(counts, ids, -100).tolist() == theirs["labels"]


@pytest.mark.parametrize("rank", [4, 0])
def test_losses_and_weights_are_equal(base, tmp_path, rank):
    """Each row of jdml packs two documents, so that both take eight documents in each step."""
    import peft
    import transformers

    steps, random = 20, np.random.default_rng(0)
    file = tmp_path / "rows.jsonl"
    with file.open("w") as lines:
        for _ in range(8 * steps):
            text = "".join(random.choice(list("tide low"), random.integers(26, 44)))
            cut = random.integers(1, len(text) - 1)  # from 1 to 42 tokens of an answer
            messages = [Q | {"content": text[:cut]}, A | {"content": text[cut:]}]
            print(json.dumps({"messages": messages}), file=lines)

    schedule = ScheduleConfig(peak=3e-3, warmup_steps=0, decay="constant")
    config = FinetuneOptions(tmp_path, rank=rank, codec="none", accumulate=2, schedule=schedule)
    layout = choose_layout(config, pretrained_config(base), 4, 128, devices=jax.devices()[:2])
    model = load_pretrained(base, layout.mesh, layout.rules)
    theirs = transformers.AutoModelForCausalLM.from_pretrained(base, dtype="float32")
    if rank:
        model = add_lora(model, rank, targets="^(?!head)")
        save_adapters(model, tmp_path / "adapters")
        theirs = peft.PeftModel.from_pretrained(theirs, tmp_path / "adapters", is_trainable=True)
    trainer = trainer_of(
        base,
        file,
        theirs,
        max_steps=steps,
        per_device_train_batch_size=4,
        gradient_accumulation_steps=2,
        train_sampling_strategy="sequential",
        learning_rate=3e-3,
        lr_scheduler_type="constant",
        max_grad_norm=1.0,
        logging_steps=1,
    )
    trainer.train()
    expected = [row["loss"] for row in trainer.state.log_history if "loss" in row]

    tx = build_optimizer(config, config.steps, layout.workers, layout.num_workers)
    program = layout.program(model, all_but("/lora/") if rank else None)
    batches = PackedBatches(prepared(base, file, UNTAGGED, 128), 4, 128, shuffle=False)
    batches = [next(batches) for _ in range(steps)]
    ours = layout.trainer(program, tx, batches[0])
    losses = [float(ours.step(batch)["loss"]) for batch in batches]
    print(f"largest difference of the losses: {np.max(np.abs(np.subtract(losses, expected))):.1e}")
    np.testing.assert_allclose(losses, expected, atol=1e-3, rtol=0)
    assert losses[-1] < losses[0] - 0.3

    trained = nnx.merge(program.graphdef, ours.model)
    theirs = theirs.merge_and_unload() if rank else theirs
    theirs.save_pretrained(tmp_path / "theirs")
    models = (
        merge_lora(trained) if rank else trained,
        load_pretrained(tmp_path / "theirs", layout.mesh, layout.rules),
    )
    for own, other in zip(*(jax.tree.leaves(nnx.state(x)) for x in models), strict=True):
        np.testing.assert_allclose(own, other, atol=1e-3)  # a third of one step of Adam

"""The options of ``jdml train``. Field docstrings are the text of ``--help``.

An ``auto_default`` value suits the built-in dataset, and ``defaults.py`` may replace it.
"""

import dataclasses
from collections.abc import Iterator
from typing import Annotated, Any, ClassVar, Literal

from jdml.models import TransformerConfig
from jdml.models.pretrained.load import pretrained_config
from jdml.models.transformer import presets
from jdml.recipes.job.options import JobOptions
from jdml.recipes.methods import method_identity
from jdml.recipes.options import Count, CountOrNone, NameOrPath
from jdml.recipes.parse.fields import AnyCase, spelled
from jdml.recipes.parse.unset import auto_default

Preset = Literal[
    "gpt2-small",
    "gpt2-medium",
    "gpt2-large",
    "gpt2-xl",
    "llama3-8b",
    "llama3-70b",
    "mixtral-8x7b",
    "mixtral-8x22b",
]
RANK = 4

_EXPERT_FIELDS = (
    *("experts_per_token", "capacity_factor", "shared_experts", "shared_gate", "router"),
    *("balance_weight", "importance_weight", "z_weight"),
)


@dataclasses.dataclass(frozen=True, kw_only=True)
class PretrainOptions(JobOptions):
    """Pre-trains a decoder transformer from random weights; the same command resumes."""

    main_options: ClassVar[tuple[str, ...]] = (
        *("data", "tokenizer", "preset", "out", "epochs", "steps", "batch", "seq_len"),
        *("schedule.peak", "mesh.fsdp", "method", "dry_run"),
    )

    seq_len: Count = auto_default(128)
    """Sequence length; by default 128, and for a known shape on accelerators up to 2,048."""
    tokenizer: NameOrPath | None = None
    """Folder or hub name of a model whose tokenizer to use; by default that of --published, or
    else each byte is a token."""
    data_dtype: Annotated[str, AnyCase(r"u?int\d+")] | None = None
    """Integer type of the ids in a .bin file, such as uint16; >u2 if they are big-endian."""
    vocab_size: Count | None = None
    """Number of token ids; a token file needs it, a tokenizer, --preset or --published."""

    preset: Preset | None = None
    """A known shape, which gives the options --model.* their defaults."""
    published: NameOrPath | None = None
    """Like --preset, from the config.json of a model's folder or hub name; no weights are read."""
    model: TransformerConfig = dataclasses.field(
        default_factory=lambda: _with_auto_fields(TransformerConfig())
    )
    """Shape and precision (--model.dtype) of the decoder; the data determines its vocabulary."""

    compare: bool = False
    """Also train with the exact mean in every step and without codecs, and compare the results.
    With --method sync, the compared codec is int8 by default."""
    rank: Count = RANK
    """The same as --codec-rank."""
    sample_tokens: CountOrNone = 300
    """Tokens to generate at the end; 0 generates none."""
    prompt: str = "def "
    """Beginning of the generated text."""

    def __post_init__(self) -> None:
        if self.rank != RANK:
            if self.codec_rank not in (self.rank, RANK):
                raise ValueError("--rank is the same as --codec-rank; give one of them.")
            object.__setattr__(self, "codec_rank", self.rank)
        super().__post_init__()
        if self.preset and self.published:
            raise ValueError("--preset and --published both give the shape; leave out one.")
        if self.compare and self.islands.store is not None:
            raise ValueError("--compare makes two runs, but an island only one; give --no-compare.")
        if self.compare and self.holdout == 0:
            raise ValueError("--compare needs validation data; leave out --holdout 0.")
        if self.model != TransformerConfig() or not (self.preset or self.published):
            self._check_lengths()

    def _check_lengths(self) -> None:
        if self.seq_len > self.model.max_seq_len:
            raise ValueError(
                f"--seq-len {self.seq_len} is longer than --model.max-seq-len "
                f"{self.model.max_seq_len}; increase one or decrease the other."
            )
        length = (len(self.prompt.encode()) or 1) + self.sample_tokens
        if self.sample_tokens and length > self.model.max_seq_len:
            raise ValueError(
                f"--sample-tokens {self.sample_tokens} and the prompt are {length} tokens, but "
                f"--model.max-seq-len is {self.model.max_seq_len}; generate fewer tokens."
            )

    @property
    def implies_codec(self) -> bool:
        return super().implies_codec or (self.compare and self.method == "sync")

    def warnings(self) -> Iterator[str]:
        yield from super().warnings()
        if self.compare and self.method == "sync" and self.codec == "none":
            yield "--compare has nothing to compare with --codec none, which is its baseline."
        model, defaults = self.model, base_model(self.preset, self.published) or TransformerConfig()
        # Prerequisite option → (whether it is enabled, the model fields that need it).
        needs = {
            "--model.num-experts": (model.num_experts, _EXPERT_FIELDS),
            "--model.window": (model.window, ("window_layers", "window_rope_base")),
            "--model.positions rotary": (
                model.positions == "rotary",
                ("rope_base", "rope_scaling", "rope_layers"),
            ),
            "--mesh.seq, which sets it": (self.mesh.seq != 1, ("seq_order",)),
        }
        for needed, (is_enabled, names) in needs.items():
            for name in () if is_enabled else names:
                if getattr(model, name) != getattr(defaults, name):
                    yield f"--model.{spelled(name)} has no effect without {needed}."

    def identity(self, name: str) -> dict[str, Any]:
        """The options that must be equal in a checkpoint from which the run ``name`` resumes."""
        names = ("data_dtype", "vocab_size", "holdout", "batch", "seq_len", "accumulate", "seed")
        values = method_identity(self) | {name: getattr(self, name) for name in names}
        rank = values.pop("codec_rank")
        return values | {"codec": name, "rank": rank}


def base_model(preset: str | None, published: str | None) -> TransformerConfig | None:
    """The shape of ``--preset`` or ``--published``, if one of them is given."""
    if preset:
        family, _, size = preset.partition("-")
        return _with_auto_fields(getattr(presets, family)(size))
    return _with_auto_fields(pretrained_config(published)) if published else None


def _with_auto_fields(shape: TransformerConfig) -> TransformerConfig:
    """Marks ``dtype`` and ``remat`` as unset, so that the command may choose them."""
    fields: dict[str, Any] = {
        "dtype": auto_default(shape.dtype),
        "remat": auto_default(shape.remat),
    }
    return dataclasses.replace(shape, **fields)

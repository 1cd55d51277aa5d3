"""The model families of ``transformers`` that jdml reads and writes; one file for each.

Reading order: ``family`` (what a family consists of), ``granite`` (a small one), ``common``
(shared fields), ``modules`` (shared tensors).

To add a family:

1. Copy ``granite``, which is Llama with four constant factors, and add it to ``FAMILIES``. Its
   ``read`` turns ``config.json`` into fields of ``TransformerConfig``. A field that has a value and
   was not taken with ``f.take`` is refused by name. ``write`` checks nothing: a family can save a
   decoder if reading the written fields gives the same configuration.
2. If the tensors do not have Llama's names, pass ``block`` for those of a layer, and ``ends`` for
   the others. Loading, saving, quantizing and PEFT's format all use this table. ``phi3`` shows
   fused tensors.
3. Add what the decoder lacks in ``jdml.models.transformer``. A variant of a layer is a field in
   ``variants``, which ``block`` uses and ``counts`` counts. Layers with other parameters need a
   stack of their own in ``stacks``. Another way to mix positions is a module in ``block.MIXERS``,
   with ``init_state`` for generation.
4. In ``tests/models/pretrained``, add a small configuration to ``CASES`` in ``reference.py``, with
   every field away from its default. Run that file with ``write NAME`` to store the logits of
   ``transformers``. Then add the name to ``test_whole.py`` and ``test_other_programs.py``.
"""

from jdml.models.pretrained.families import (
    gemma,
    gemma4,
    gpt2,
    granite,
    llama,
    mistral,
    olmo3,
    phi3,
    qwen,
    qwen3_5,
)
from jdml.models.pretrained.families.family import Family

# A decoder that was not loaded from files is saved as the first family that supports it.
FAMILIES: dict[str, Family] = {
    family.model_type: family
    for family in (
        llama.LLAMA,
        mistral.MISTRAL,
        qwen.QWEN2,
        qwen.QWEN3,
        mistral.MINISTRAL,  # before SmolLM3, whose windows llama.cpp ignores
        llama.SMOLLM3,
        mistral.MIXTRAL,
        qwen.QWEN3_MOE,
        qwen.QWEN2_MOE,
        gemma.GEMMA2,
        gemma.GEMMA3,
        gpt2.GPT2,
        mistral.MINISTRAL3,
        phi3.PHI3,
        olmo3.OLMO3,
        granite.GRANITE,
        gemma4.GEMMA4,
        gemma4.GEMMA4_UNIFIED,
        qwen3_5.QWEN3_5,
        qwen3_5.QWEN3_5_MOE,
    )
}

"""The tokens with a loss, for templates of our own with the habits of published ones."""

import pytest

from jdml.models.pretrained import Tokenizer
from tests.support.pretrained_folder import byte_tokenizer, marked

tokenizers = pytest.importorskip("tokenizers")

ASK = "{% if add_generation_prompt %}[assistant]{% endif %}"
CALLS = "{% for c in m.tool_calls %}<tool>{{ c.function.name }}ARGUMENTS{% endfor %}"
CALL = {"type": "function", "function": {"name": "tide", "arguments": {"port": "Oban"}}}


def turns(body, ask=ASK):
    return "{% for m in messages %}[{{ m.role }}]" + body + "{% endfor %}" + ask


def chat(*contents):
    roles = ["user", "assistant"] * len(contents)
    return [{"role": role, "content": x} for role, x in zip(roles, contents, strict=False)]


def shown(template, messages):
    tokenizer = byte_tokenizer(template)
    return marked(tokenizer, *tokenizer.conversation(messages))


HABITS = {
    "a newline after the end": (
        turns("{{ m.content }}<end>\n"),
        "[user]A?<end>\n[assistant]«(b)<end>»\n[user]C?<end>\n[assistant]«d<end>»\n",
    ),
    "a thinking block in the last answer only": (
        turns("{{ '(think)' * (loop.last and m.role == 'assistant') }}{{ m.content }}<end>"),
        "[user]A?<end>[assistant]«(b)<end>»[user]C?<end>[assistant]«(think)d<end>»",
    ),
    "the prompt opens a thinking block": (
        turns("{{ m.content }}<end>", ASK.replace("]", "]<think>")),
        "[user]A?<end>[assistant]«(b)<end>»[user]C?<end>[assistant]«d<end>»",
    ),
    "the last question gets a prefix": (
        turns("{{ 'Brief! ' * (loop.last and m.role == 'user') }}{{ m.content | trim }}<end>"),
        "[user]A?<end>[assistant]«(b)<end>»[user]C?<end>[assistant]«d<end>»",
    ),
    "the conversation has an end of its own": (
        turns("{{ m.content }}<turn>\n", ASK.replace("{% endif", "{% else %}<end>{% endif")),
        "[user]A?<turn>\n[assistant]«(b)<turn>»\n[user]C?<turn>\n[assistant]«d<turn>»\n<end>",
    ),
    "no end at all": (
        turns("{{ m.content }}\n"),
        "[user]A?\n[assistant]«(b)\n»[user]C?\n[assistant]«d\n<end>»",
    ),
    "generation tags": (
        turns(
            "{% if m.role == 'user' %}{{ m.content }}{% else %}"
            "{% generation %}{{ m.content }}<end>;{% endgeneration %}{% endif %}"
        ),
        "[user]A?[assistant]«(b)<end>;»[user]C?[assistant]«d<end>;»",
    ),
    "generation tags without the end": (
        turns(
            "{% if m.role == 'user' %}{{ m.content }}{% else %}"
            "{% generation %}{{ m.content }}{% endgeneration %}{% endif %}<end>"
        ),
        "[user]A?<end>[assistant]«(b)<end>»[user]C?<end>[assistant]«d<end>»",
    ),
    "generation tags in a macro": (
        "{% macro say(x) %}[assistant]{% generation %}{{ x }}<end>{% endgeneration %}{% endmacro %}"
        "{% for m in messages %}{{ m.content if m.role == 'user' else say(m.content) }}{% endfor %}"
        + ASK,
        "A?[assistant]«(b)<end>»C?[assistant]«d<end>»",
    ),
}
# One text can hold the prompt of one answer.
ALONE = {
    "the last question gets a prefix": (
        "[user]A?<end>[assistant](b)<end>[user]Brief! C?<end>[assistant]«d<end>»"
    ),
}


@pytest.mark.parametrize("habit", HABITS)
def test_the_loss_lies_on_the_wanted_answers(habit):
    template, expected = HABITS[habit]
    messages = chat("A?", "(b)", "C?", "d")
    assert shown(template, messages) == expected
    messages[1]["weight"] = 0
    alone = expected.replace("«", "", 1).replace("»", "", 1)
    assert shown(template, messages) == ALONE.get(habit, alone)


def samples(template, messages, **fields):
    """The samples with their loss, longest first, and whether all answers follow prompts."""
    tokenizer = byte_tokenizer(template, **fields)
    found = list(tokenizer.mark_samples(messages))
    texts = [marked(tokenizer, *x) for x in tokenizer.encode_marked(found)]
    return sorted(texts, key=len, reverse=True), all(x.follows_prompts for x in found)


EMPTY = "<think></think>"
THOUGHT = "{{ '<think>' + m.reasoning_content + '</think>' if m.reasoning_content }}"
CLOSED = turns(THOUGHT + "{{ m.content }}<end>", ASK.replace("]", "]" + EMPTY))
IN_LAST = "{{ '" + EMPTY + "' if loop.last and m.role == 'assistant' }}"


@pytest.mark.parametrize(
    ("template", "before"),
    [
        (CLOSED, "[user]{}<end>[assistant]" + EMPTY),
        (CLOSED.replace(THOUGHT, IN_LAST), "[user]{}<end>[assistant]" + EMPTY),
        (CLOSED.replace(EMPTY, "best: "), "[user]{}<end>[assistant]best: "),
        (HABITS["the last question gets a prefix"][0], "[user]Brief! {}<end>[assistant]"),
    ],
    ids=["in the prompt only", "in the last turn only", "begins like the answer", "the question"],
)
def test_each_answer_follows_its_prompt(template, before):
    messages, earlier = chat("A?", "big", "C?", "d"), "[user]A?<end>[assistant]big<end>"
    first, last = before.format("A?") + "«big<end>»", earlier + before.format("C?") + "«d<end>»"
    assert samples(template, messages) == ([last, first], True)
    assert shown(template, messages[:2]) == first
    messages[1]["weight"] = 0
    assert samples(template, messages) == ([last], True)


def test_an_answer_that_cannot_continue_its_prompt_stays_in_the_conversation():
    opens = turns("{{ m.content }}<end>", ASK.replace("]", "]<think>"))
    assert samples(opens, chat("A?", "b", "C?", "Hm.</think>d")) == (
        [
            "[user]A?<end>[assistant]b<end>[user]C?<end>[assistant]<think>«Hm.</think>d<end>»",
            "[user]A?<end>[assistant]«b<end>»[user]C?<end>[assistant]Hm.</think>d<end>",
        ],
        False,
    )
    messages = chat("A?", "b")
    messages[1]["reasoning_content"] = "Hm."
    wanted = "[user]A?<end>[assistant]<think>«Hm.</think>b<end>»"
    assert samples(CLOSED, messages) == ([wanted], False)


def test_the_newline_that_ends_a_prompt_keeps_its_own_token():
    tokenizer = byte_tokenizer(turns("\n\n{{ m.content }}<end>", ASK.replace("]", "]{{ '\n' }}")))
    tokenizer.model.add_tokens(["\n\n"])
    ids, is_answer = tokenizer.conversation(chat("A?", "b"))
    assert ids[~is_answer].tolist() == tokenizer.prompt(chat("A?")).tolist()
    assert tokenizer.decode(ids[is_answer]) == "\nb"


def test_reasoning_goes_into_parts_for_a_template_that_reads_only_those():
    parts = "{% for x in m.content %}{{ x.thinking + ';' if x.type == 'thinking' else x.text }}"
    body = (
        "{% if m.content is string %}{{ m.content }}{% else %}" + parts + "{% endfor %}{% endif %}"
    )
    messages = chat("A?", "b")
    messages[1]["reasoning_content"] = "Hm"
    assert shown(turns(body + "<end>"), messages).endswith("[assistant]«Hm;b<end>»")


def test_equal_answers_are_told_apart():
    template, _ = HABITS["a thinking block in the last answer only"]
    assert shown(template, chat("A?", "b", "C?", "b")).endswith("[assistant]«(think)b<end>»")


def test_a_first_token_that_begins_in_the_prompt_counts():
    words = ["<unk>", "<end>", "▁", "▁user:", "▁assistant:", "▁ripe?", "▁yes"]
    model = tokenizers.Tokenizer(
        tokenizers.models.WordLevel({word: n for n, word in enumerate(words)}, "<unk>")
    )
    model.pre_tokenizer = tokenizers.pre_tokenizers.Metaspace()
    model.add_special_tokens(["<end>"])
    template = (
        "{% for m in messages %}{{ m.role }}: {{ m.content }}<end>{% endfor %}"
        "{% if add_generation_prompt %}assistant: {% endif %}"
    )
    tokenizer = Tokenizer(model, template, {}, (1,))
    for ids, is_answer in (
        tokenizer.conversation(chat("ripe?", "yes")),
        *tokenizer.encode_marked([tokenizer.mark_pair("ripe? ", "yes")]),
    ):
        assert [words[n] for n in ids[is_answer]] == ["▁yes", "<end>"]


@pytest.mark.parametrize(
    "arguments",
    [
        "{{ c.function.arguments | tojson }}",
        "{{ c.function.arguments }}",
        "{{ '' + c.function.arguments }}",
    ],
)
def test_tool_calls_are_learnt_as_json(arguments):
    body = "{{ m.content }}" + CALLS.replace("ARGUMENTS", arguments) + "<end>"
    messages = chat("A?", "", "4 m", "High.")
    messages[1]["tool_calls"], messages[2]["role"] = [CALL], "tool"
    assert shown(turns(body, ASK.replace("]", "]<think>")), messages) == (
        '[user]A?<end>[assistant]«<tool>tide{"port": "Oban"}<end>»[tool]4 m<end>'
        "[assistant]«High.<end>»"
    )


def test_an_answer_that_is_not_written_is_refused():
    messages = chat("A?", "")
    messages[1]["tool_calls"] = [CALL]
    with pytest.raises(ValueError, match=r"message 2: .* does not write the tool calls"):
        shown(turns("{{ m.content }}<end>"), messages)


def test_what_a_template_leaves_out_is_named():
    template = turns("{{ m.content.split('</think>')[-1] if m.role != 'system' }}<end>")
    messages = [{"role": "developer", "content": "Be brief."}, *chat("A?", "<think>Hm.</think>b")]
    messages[1]["name"] = "pilot"
    names = []
    byte_tokenizer(template).mark(messages, {"tools": [CALL]}, names.append)
    assert names == [
        "the content of system messages",
        "the field name of messages",
        "reasoning",
        "tools",
    ]


def test_one_start_and_one_end():
    assert shown(turns("{{ m.content }}<end>"), chat("A?", "b<end>")).endswith("]«b<end>»")
    tokenizer = byte_tokenizer(None, start=True)
    for pair in ("It is", " low."), ("<go>It is", " low.<end>"):
        (found,) = tokenizer.encode_marked([tokenizer.mark_pair(*pair)])
        assert marked(tokenizer, *found) == "<go>It is« low.<end>»"


def test_a_conversation_that_begins_with_an_answer():
    template = "{{ messages[0].role[0] }}" + turns("{{ m.content }}<end>")
    assert shown(template, chat("", "Hi")[1:]) == "a[assistant]«Hi<end>»"

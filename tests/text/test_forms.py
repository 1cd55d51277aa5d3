"""Every field of a row is used or named."""

import csv
import json

import pytest

from jdml.text import DataWarning, encode_documents, read_documents
from tests.support.pretrained_folder import byte_tokenizer, marked

pytest.importorskip("tokenizers")

TEMPLATE = (
    "{% for t in tools or [] %}({{ t.function.name }}){% endfor %}{{ mood }}"
    "{% for m in messages %}[{{ m.role[0] }}]{{ m.reasoning_content }}{{ m.content }}"
    "{% for c in m.tool_calls %}{{ c.function.name }}{{ c.function.arguments | tojson }}"
    "{% endfor %}<end>{% endfor %}{% if add_generation_prompt %}[a]{% endif %}"
)
Q, A = {"role": "user", "content": "Q"}, {"role": "assistant", "content": "A"}
BAD = {"role": "assistant", "content": "B"}
PLAIN = "[u]Q<end>[a]«A<end>»"
SECOND = "[u]Q<end>[a]B<end>" + PLAIN
TOOL, CALL = {"name": "tide"}, {"name": "tide", "arguments": '{"m": 1}'}
CALLED = '(tide)[u]Q<end>[a]«tide{"m": 1}<end>»[t]4<end>[a]«A<end>»'


def shown(rows, template=TEMPLATE, **options):
    tokenizer = byte_tokenizer(template)
    found = encode_documents(read_documents(rows, **options), tokenizer, 200)
    return [marked(tokenizer, *found[n]) for n in range(len(found))]


def shared(*turns):
    return [{"from": role, "value": value} for role, value in turns]


def part(text, **marks):
    return {"type": "text", "text": text, **marks}


def answer(**fields):
    return {"messages": [Q, A | fields]}


FORMS = {
    "capitals": ({"Question ": "Q", "ANSWER": "A"}, PLAIN),
    "a number": ({"question": "Q", "answer": 4}, "[u]Q<end>[a]«4<end>»"),
    "input and output": ({"input": "Q", "output": "A"}, PLAIN),
    "Alpaca": (
        {"system": "S", "history": [["q", "a"]], "instruction": "Q", "input": 4, "output": "A"},
        "[s]S<end>[u]q<end>[a]«a<end>»[u]Q\n\n4<end>[a]«A<end>»",
    ),
    "a context": (
        {"system_prompt": "S", "question": "Q", "context": ["c", "d"], "response": "A"},
        "[s]S<end>[u]Q\n\nc\n\nd<end>[a]«A<end>»",
    ),
    "parts": (
        {
            "messages": [
                {"role": "user", "content": [{"type": "text", "text": "Q", "image": None}]},
                {"role": "assistant", "content": [{"type": "thinking", "thinking": "T"}, "A"]},
            ]
        },
        "[u]Q<end>[a]«TA<end>»",
    ),
    "OpenAI's calls": (
        {
            "tools": [{"type": "function", "function": TOOL}],
            "messages": [
                Q,
                {"role": "assistant", "content": None, "tool_calls": [{"function": CALL}]},
                {"role": "tool", "content": "4"},
                A,
            ],
        },
        CALLED,
    ),
    "OpenAI's functions": (
        {
            "functions": [TOOL],
            "messages": [
                Q,
                {"role": "assistant", "function_call": CALL},
                {"role": "function", "content": 4},
                A,
            ],
        },
        CALLED,
    ),
    "ShareGPT's calls": (
        {
            "tools": json.dumps([TOOL]),
            "conversations": shared(
                ("human", "Q"),
                ("function_call", json.dumps(CALL)),
                ("observation", "4"),
                ("gpt", "A"),
            ),
        },
        CALLED,
    ),
    "ShareGPT's system": (
        {"system": "S", "conversations": shared(("human", "Q"), ("gpt", "A"))},
        "[s]S<end>" + PLAIN,
    ),
    "arguments encoded twice": (
        answer(content=None, tool_calls=[CALL | {"arguments": json.dumps(CALL["arguments"])}]),
        '[u]Q<end>[a]«tide{"m": 1}<end>»',
    ),
    "human and assistant": ({"Human": "Q", "Assistant": "A"}, PLAIN),
    "pairs as turns": ({"conversation": [{"human": "Q", "assistant": "A"}] * 2}, PLAIN * 2),
    "Vertex AI's pair": ({"input_text": "Q", "output_text": "A"}, PLAIN),
    "Vertex AI's chat": (
        {
            "context": "S",
            "messages": [{"author": x["role"], "content": x["content"]} for x in (Q, A)],
        },
        "[s]S<end>" + PLAIN,
    ),
    "weight": ({"messages": [Q, BAD | {"weight": 0}, Q, A | {"weight": 1}]}, SECOND),
    "loss_weight": ({"messages": [Q, BAD | {"loss_weight": 0.0}, Q, A]}, SECOND),
    "ms-swift's loss": ({"messages": [Q, BAD | {"loss": False}, Q, A | {"loss_scale": 1}]}, SECOND),
    "marks as text": ({"messages": [Q, BAD | {"loss": "False"}, Q, A | {"weight": "1"}]}, SECOND),
    "torchtune's messages": (
        {
            "messages": [
                {"role": role, "content": [{"type": "text", "content": x}], "masked": x != "A"}
                | {"ipython": False, "eot": True}
                for role, x in zip(["user", "assistant"] * 2, "QBQA", strict=True)
            ]
        },
        SECOND,
    ),
    "Axolotl's parts": (
        answer(
            reasoning_content=[part("A", weight=0), part("T")],
            content=[part("A", train=False), part("A"), part("B", weight=0), part("A", train=True)],
        ),
        "[u]Q<end>[a]A«T»A«A»B«A<end>»",
    ),
    "only unwanted parts": ({"messages": [Q, A | {"content": [part("B", train=0)]}, Q, A]}, SECOND),
    "Axolotl's ranges": (
        answer(content="BBAAB", train_detail=[{"begin_offset": 2, "end_offset": 3, "train": True}]),
        "[u]Q<end>[a]BB«AA»B«<end>»",
    ),
    "ShareGPT's other roles": ({"conversations": shared(("human", "Q"), ("ChatGPT ", "A"))}, PLAIN),
    "JSON as text": (
        {"prompt": json.dumps(shared(("depot", 5))), "completion": json.dumps(A)},
        f'[u][{{"from": "depot", "value": 5}}]<end>[a]«{json.dumps(A)}<end>»',
    ),
    "JSON as messages": ({"prompt": json.dumps([Q]), "completion": json.dumps([A])}, PLAIN),
    "turns in the prompt": ({"prompt": [Q, BAD, Q], "completion": [A]}, SECOND),
    "variables": ({"messages": [Q, A], "chat_template_kwargs": {"mood": "M"}}, "M" + PLAIN),
    "a good label": ({"prompt": "Q", "completion": "A", "label": True}, PLAIN),
    "good steps": ({"prompt": "Q", "completions": ["A"], "labels": [True]}, PLAIN),
    "chosen text": ({"prompt": "Q", "chosen": "A", "rejected": "B"}, PLAIN),
    "chosen messages": ({"prompt": [Q], "chosen": [A], "rejected": [BAD]}, PLAIN),
    "chosen with its prompt": ({"prompt": "Q", "chosen": [Q, A], "rejected": [Q, BAD]}, PLAIN),
    "chosen alone": ({"chosen": [Q, BAD, Q, A], "rejected": [Q, BAD, Q, BAD]}, SECOND),
    "chosen text alone": ({"chosen": "It is low", "rejected": "It is late"}, "It is« low<end>»"),
    "ShareGPT's chosen": (
        {"conversations": shared(("human", "Q")), "chosen": shared(("gpt", "A"))[0]},
        PLAIN,
    ),
    "OpenAI's preference": (
        {"input": {"messages": [Q]}, "preferred_output": [A], "non_preferred_output": [BAD]},
        PLAIN,
    ),
    "ids": (
        {
            "input_ids": [32, 33, 34, 0],
            "labels": [-100, -100, 34, 0],
            "attention_mask": [1, 1, 1, 0],
        },
        "AB«C»",
    ),
}


@pytest.mark.parametrize("form", FORMS)
def test_a_row_is_used_in_full(form):
    row, expected = FORMS[form]
    assert shown([row]) == [expected]  # a field that is not used would cause a warning


@pytest.mark.parametrize(
    ("row", "expected", "finding"),
    [
        ({"messages": [Q, BAD | {"role": "assistent"}, Q, A]}, [SECOND], "role assistent"),
        ({"messages": [Q, A | {"content": " "}, Q, A]}, [SECOND.replace("B", " ")], "empty answer"),
        (answer(content=""), [], "empty answer"),
        ({"messages": [Q | {"train": True}, A]}, [PLAIN], "user messages"),
        (answer(loss_scale=2), [PLAIN], "loss_scale"),
        (
            {"prompt": "Q", "completion": json.dumps([A])},
            [f"[u]Q<end>[a]«{json.dumps([A])}<end>»"],
            "JSON text",
        ),
        ({"prompt": "Q", "completion": "A", "x\x1b[2J": 1}, [PLAIN], r"column x\\x1b"),
    ],
)
def test_what_may_be_a_surprise_is_named(row, expected, finding):
    with pytest.warns(DataWarning, match=finding):
        assert shown([answer(), row]) == [PLAIN, *expected]


def test_json_text_in_a_table_of_texts(tmp_path):
    with (tmp_path / "a.csv").open("w", newline="") as file:
        csv.writer(file).writerows([("prompt", "completion"), (json.dumps([Q], indent=1), "A")])
    assert shown(tmp_path / "a.csv") == [PLAIN]
    assert shown([{"x": '[{"a": 1}]'}], column="x") == ['«[{"a": 1}]<end>»']
    with pytest.raises(ValueError, match="not valid JSON"):
        shown([{"x": str([Q, A])}], column="x")


THINKING = TEMPLATE.replace(
    "{{ m.reasoning_content }}{{ m.content }}",
    "{% set is_last = messages[loop.index:] | selectattr('role', '==', 'user') | list == [] %}"
    "{{ m.reasoning_content if is_last }}"
    "{{ m.content if is_last else m.content.split('</think>')[-1] }}",
)


def test_each_answer_is_learnt_with_its_reasoning():
    first, second = A | {"content": "<think>T</think>1"}, A | {"reasoning_content": "T"}
    result = {"role": "tool", "content": "4"}
    rows = [{"messages": [Q, first, Q, second, result, second, Q, BAD, Q, second]}] * 2
    assert shown(rows, THINKING) == 2 * [
        "[u]Q<end>[a]«<think>T</think>1<end>»",
        "[u]Q<end>[a]1<end>[u]Q<end>[a]«TA<end>»[t]4<end>[a]«TA<end>»",
        "[u]Q<end>[a]1<end>[u]Q<end>[a]A<end>[t]4<end>[a]A<end>"
        "[u]Q<end>[a]«B<end>»[u]Q<end>[a]«TA<end>»",
    ]
    found = encode_documents(read_documents(rows), byte_tokenizer(THINKING), 200)
    assert [len(x) for x in found.split(count=1, seed=0)] == [3, 3]
    assert len(shown(rows)) == 2  # this template keeps all reasoning
    with pytest.warns(DataWarning, match="leaves out reasoning: 2"):
        assert len(shown(rows, THINKING.replace("== []", "== 0"))) == 2


def test_an_answer_that_does_not_follow_its_prompt_is_named():
    with pytest.warns(DataWarning, match=r"another prompt than at inference.*: 1 .first: "):
        assert shown([answer()], TEMPLATE.replace("[a]", "[a]<think>")) == [PLAIN]


def test_marked_parts_are_found_in_an_answer_that_the_template_rewrites():
    body = "{{ m.content.split('</think>') | map('trim') | join('</think>:') }}"
    row = answer(content=[part("<think>e \n</think>\n e", train=False), part("e")])
    template = TEMPLATE.replace("{{ m.content }}", body)
    assert shown([row], template) == ["[u]Q<end>[a]<think>e</think>:e«e<end>»"]
    template = TEMPLATE.replace("m.content", "m.content.split('</think>')[-1]")
    assert shown([row], template) == ["[u]Q<end>[a]\n e«e<end>»"]
    row = answer(content=[part("a & ", train=False), part("b")])
    with pytest.raises(ValueError, match="cannot be located"):
        shown([row], TEMPLATE.replace("m.content", "m.content | escape"))


def test_pairs_on_a_model_without_a_template():
    rows = [
        {"prompt": "It is", "completion": " low."},
        {"system": "S", "question": "Q", "answer": "A"},
    ]
    assert shown(rows, None) == ["It is« low.<end>»", "S\n\nQ\n«A<end>»"]
    with pytest.raises(ValueError, match=r"row 1: the model has no chat template; pass one"):
        shown([{"messages": [Q, A]}], None)


def test_columns_of_other_names():
    row = {"Problem": "Q", "solution": "A", "answer": "B"}
    with pytest.raises(ValueError, match=r"row 1: .* \(--columns question=NAME answer=NAME\)"):
        shown([row])
    columns = {"prompt": "problem", "completion": "solution"}
    with pytest.warns(DataWarning, match="unused column answer: 1"):
        assert shown([row], columns=columns) == [PLAIN]
    with pytest.warns(DataWarning, match="unused column messages: 1"):
        assert shown([row | {"messages": [Q, BAD]}], columns=columns) == [PLAIN]
    with pytest.raises(ValueError, match="there is no column 'problem'; it has text"):
        shown([{"text": "x"}], columns=columns)
    with pytest.raises(ValueError, match="'problem' has no meaning"):
        read_documents([row], columns={"problem": "prompt"})


def test_one_summary_counts_what_is_left_out():
    rows = [
        {"prompt": "Q", "completion": "A", "topic": "tides"},
        {"prompt": "Q", "completion": "B", "label": False},
        {"prompt": "Q", "completion": "B", "kto_tag": "0"},
        {"prompt": "Q", "completions": ["A", "B"], "labels": [True, False]},
        {"messages": [Q, BAD | {"weight": 0}]},
        {"messages": [Q, BAD], "weight": 0},
        {"instruction": "Q", "output": None},
        {"text": " ", "id": None},
        {"text": "long" * 9},
    ]
    with pytest.warns(DataWarning) as said:
        found = encode_documents(read_documents(rows), byte_tokenizer(TEMPLATE), 20, long="drop")
    assert (len(said), len(found)) == (1, 1)
    assert str(found.summary).replace("the dataset, ", "").splitlines() == [
        "  conversations: 1",
        "  texts: 1",
        "  documents of more than 21 tokens, left out: 1 (first: row 9)",
        "  rows with the unused column topic: 1 (first: row 1)",
        "  rows whose label is false, left out: 1 (first: row 2)",
        "  rows that are marked as unwanted, left out: 4 (first: row 3)",
        "  rows without text, question or answer, left out: 1 (first: row 7)",
        "  empty rows, left out: 1 (first: row 8)",
    ]


@pytest.mark.parametrize(
    ("row", "message"),
    [
        ({"messages": [Q, A | {"weight": 0.5}]}, "message 2: weight must be 0 or 1, got 0.5"),
        ({"messages": [Q | {"content": [{"type": "image"}]}, A]}, "a part of type 'image'"),
        (
            {"messages": [Q, A | {"tool_calls": [CALL | {"arguments": "{"}]}]},
            "message 2: the arguments of tide are not valid JSON",
        ),
        ({"contents": [{"parts": [{"fileData": {}}]}]}, "a part of type 'fileData'"),
        ({"messages": [Q, A] * 5001}, "at most 10,000 messages"),
        (answer(train_detail=[{"begin_offset": 1}]), "train_detail: expected ranges"),
        ({"prompt": "Q"}, "a question, but none has a known name for its answer"),
        ({"question": "Q", "answer": {"a": 1}}, "expected text for answer, got {'a': 1}"),
        ({"question": "Q", "answer": "A", "history": ["q"]}, "expected pairs of question and"),
        ({"input_ids": [1, 2], "labels": [2, 3]}, "labels must be -100 or equal to its input id"),
        ({"text": "a \ud83d"}, "the text contains '.ud83d', which is half of a character"),
        ({"messages": [Q | {"content": "\ud83d"}, A]}, "which is half of a character"),
    ],
)
def test_an_error_names_its_cause_and_row(row, message):
    with pytest.raises(ValueError, match=f"^the dataset, row 2: .*{message}"):
        shown([{"text": "fine"}, row])


def turns(field, answerer, *parts):
    return [{"role": x, field: y} for x, y in zip(["user", answerer] * 2, parts, strict=True)]


SCHEMA = {"type": "object"}
SERVICES = {
    "Gemini": {
        "systemInstruction": {"role": "system", "parts": [{"text": "S"}]},
        "tools": [{"functionDeclarations": [TOOL | {"parameters": SCHEMA}]}],
        "contents": turns(
            "parts",
            "model",
            [{"text": "Q"}],
            [{"functionCall": TOOL | {"id": "c", "args": {"m": 1}}}],
            [{"functionResponse": {"id": "c", "response": {"h": 4}}}],
            [{"text": "T", "thought": True}, {"text": "A"}],
        ),
    },
    "Bedrock": {
        "schemaVersion": "bedrock-conversation-2024",
        "system": [{"text": "S"}],
        "toolConfig": {"tools": [{"toolSpec": TOOL | {"inputSchema": {"json": SCHEMA}}}]},
        "messages": turns(
            "content",
            "assistant",
            [{"text": "Q"}],
            [{"toolUse": TOOL | {"toolUseId": "c", "input": {"m": 1}}}],
            [{"toolResult": {"toolUseId": "c", "content": [{"json": {"h": 4}}]}}],
            [{"reasoningContent": {"reasoningText": {"text": "T"}}}, {"text": "A"}],
        ),
    },
    "Anthropic": {
        "system": [part("S")],
        "tools": [TOOL | {"input_schema": SCHEMA}],
        "messages": turns(
            "content",
            "assistant",
            "Q",
            [TOOL | {"type": "tool_use", "id": "c", "input": {"m": 1}}],
            [{"type": "tool_result", "tool_use_id": "c", "content": '{"h": 4}'}],
            [{"type": "thinking", "thinking": "T"}, part("A")],
        ),
    },
}


@pytest.mark.parametrize("service", SERVICES)
def test_the_rows_of_services_become_openais_messages(service):
    ((messages, _),) = read_documents([SERVICES[service]])
    call = {"type": "function", "id": "c", "function": TOOL | {"arguments": {"m": 1}}}
    assert messages == [
        {"role": "system", "content": "S"},
        Q,
        A | {"content": "", "tool_calls": [call]},
        {"role": "tool", "content": '{"h": 4}', "tool_call_id": "c"},
        A | {"reasoning_content": "T"},
    ]
    tool = {"type": "function", "function": TOOL | {"parameters": SCHEMA}}
    assert messages.variables == {"tools": [tool]}


def test_a_label_that_is_a_number_is_a_class():
    rows = [{"prompt": "Q", "completion": "A", "label": n} for n in (0, 1)]
    with pytest.warns(DataWarning, match="--columns weight=label leaves them out"):
        assert shown(rows) == [PLAIN] * 2
    assert shown(rows, columns={"weight": "label"}) == [PLAIN]

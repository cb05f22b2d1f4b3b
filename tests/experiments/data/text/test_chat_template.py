"""Responses are found under templates with the traits of published ones, and the check notices what a template loses."""

import pytest

from experiments.data.text import completions
from experiments.data.text.chat_template import ChatTemplate, find_end_tokens
from experiments.data.text.completion_notes import describe_sample
from experiments.data.text.completions import Fault
from tests.support.hugging_face import save_tokenizer, say

transformers = pytest.importorskip("transformers")

ASK = "{% if add_generation_prompt %}<assistant>{% endif %}"
CHAT = [{"role": "system", "content": "S"}, *say("a", "a", "c", "d")]
USUAL = "<system>S<stop><user>a<stop><assistant>⟦a<stop>⟧<user>c<stop><assistant>⟦d<stop>⟧"
CALL = {"role": "assistant", "content": "", "tool_calls": [{"function": {"name": "look"}}] * 2}


def turns(body="{{ m.content }}<stop>", condition="true"):
    return "{% for m in messages if " + condition + " %}<{{ m.role }}>" + body + "{% endfor %}"


@pytest.fixture(scope="module")
def tokenizer(tmp_path_factory):
    loaded = transformers.AutoTokenizer.from_pretrained(save_tokenizer(tmp_path_factory.mktemp("tokenizer"), None))
    loaded.add_tokens(["<stop>", "<system>", "<user>", "<assistant>"], special_tokens=True)
    loaded.add_tokens(["</call>"])
    return loaded


def encode(tokenizer, template, chat, context=200):
    tokenizer.chat_template = template
    return completions.encode_rows([{"messages": chat}], completions.FORMATS[0], tokenizer, context, False)


def show(encoded, tokenizer):
    return describe_sample(encoded, tokenizer).partition(": ")[2]


TRAITS = {
    "usual": (turns() + ASK, USUAL),
    "always asks": (turns() + "<assistant>", USUAL),
    "parts": (turns("{% for p in m.content %}{{ p.text }}{% endfor %}<stop>") + ASK, USUAL),
    "date": ("{{ strftime_now('%d %b %Y, %-m') }}" + turns() + ASK, f"26 Jul 2024, 7{USUAL}"),
    "closes the chat": (
        turns() + "{{ '<assistant>' if add_generation_prompt else eos_token }}",
        USUAL.replace("d<stop>", "d<stop></s>"),
    ),
    "reads the end of a message": (
        turns("{{ m.content }}{{ '!' if m.content.endswith('c') }}<stop>") + ASK,
        USUAL.replace(">c", ">c!"),
    ),
    "another last token": (
        turns("{{ m.content }}{{ eos_token if loop.last and m.role == 'assistant' else '<stop>' }}") + ASK,
        "<system>S<stop><user>a<stop><assistant>⟦a</s>⟧<stop><user>c<stop><assistant>⟦d</s>⟧",
    ),
    "no end token": (turns("{{ m.content }}") + ASK, "<system>S<user>a<assistant>⟦a</s>⟧<user>c<assistant>⟦d</s>⟧"),
    "late system message": (
        turns(
            "{{ messages[0].content if loop.last and m.role == 'user' and messages[0].role == 'system' }}"
            "{{ m.content }}<stop>",
            "m.role != 'system'",
        )
        + ASK,
        "<user>a<stop><assistant>⟦a<stop>⟧<user>Sc<stop><assistant>⟦d<stop>⟧",
    ),
}


@pytest.mark.parametrize("trait", TRAITS)
def test_loss_covers_each_response_and_a_token_at_which_exports_stop(tokenizer, trait):
    template, expected = TRAITS[trait]
    encoded = encode(tokenizer, template, CHAT)
    assert show(encoded, tokenizer) == expected
    assert not encoded.faults
    assert encoded.is_incremental == (trait in ("usual", "reads the end of a message"))
    trained = set(encoded.targets[encoded.targets >= 0].tolist())
    assert set(find_end_tokens(tokenizer)) == trained & tokenizer.added_tokens_decoder.keys()


def test_model_does_not_read_an_end_token_that_the_template_does_not_write(tokenizer):
    encoded = encode(tokenizer, TRAITS["no end token"][0], CHAT)
    assert tokenizer.decode(encoded.inputs[0]) == tokenizer.apply_chat_template(CHAT, tokenize=False)


@pytest.mark.parametrize(("written", "trained"), [("<stop>", "<stop>"), ("", "</s>")])
def test_calls_of_tools_are_trained_but_not_their_results(tokenizer, written, trained):
    template = turns("{{ m.content }}{% for c in m.tool_calls %}{{ c.function.name }}</call>{% endfor %}" + written)
    encoded = encode(tokenizer, template + ASK, [*say("a"), CALL, {"role": "tool", "content": "7"}, CHAT[-1]])
    assert tokenizer.decode(encoded.targets[encoded.targets >= 0]) == f"look</call>look</call>{trained}d{trained}"
    assert not encoded.faults


@pytest.mark.parametrize(
    ("template", "chat", "fault"),
    [
        (turns(condition="m.role != 'system'"), CHAT, Fault.SYSTEM),
        (turns("{{ m.content[:3] }}<stop>"), say("Long question", "b"), Fault.PROMPT),
        (turns("{{ m.content[:3] }}<stop>"), say("a", "Long answer"), Fault.RESPONSE),
        (turns(), [*say("a"), CHAT[-1] | {"reasoning_content": "Hm."}], Fault.RESPONSE),
        (turns(), [*say("a"), CALL], Fault.RESPONSE),
    ],
)
def test_check_finds_what_the_template_loses(tokenizer, template, chat, fault):
    assert list(encode(tokenizer, template + ASK, chat).faults) == [fault]


def test_check_finds_a_trained_question_and_a_missing_end_token(tokenizer, monkeypatch):
    split = ChatTemplate.split

    def split_wrongly(*arguments):
        return (each._replace(prompt="", response=each.prompt + each.response, end="") for each in split(*arguments))

    monkeypatch.setattr(ChatTemplate, "split", split_wrongly)
    assert set(encode(tokenizer, turns() + ASK, say("Why?", "So.")).faults) == {Fault.PROMPT, Fault.END}


@pytest.mark.parametrize(("context", "share"), [(10_000, 2), (50, 0.1)])
def test_work_is_linear_in_the_turns_within_the_context(tokenizer, monkeypatch, context, share):
    tokenized, formatted = [], []
    tokenize, apply = completions.encode, ChatTemplate._apply
    monkeypatch.setattr(completions, "encode", lambda t, texts: tokenized.extend(texts) or tokenize(t, texts))
    monkeypatch.setattr(ChatTemplate, "_apply", lambda t, m, *a, **k: formatted.extend(m) or apply(t, m, *a, **k))
    chat = say(*(f"This is message {k}." for k in range(200)))
    encoded = encode(tokenizer, turns() + ASK, chat, context)
    text = tokenizer.apply_chat_template(chat, tokenize=False)
    assert encoded.inputs[0].tolist() == tokenizer.encode(text, add_special_tokens=False)[:context][:-1]
    assert sum(map(len, tokenized)) < share * len(text)
    assert len(formatted) < 4 * len(chat)

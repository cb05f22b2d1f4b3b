"""task.kind=completion: which tokens have a loss, what is inferred, and how the rows are split among the workers."""

import json
from functools import partial

import pytest
import torch

from experiments.config.options import make_config
from experiments.data.models import libraries
from experiments.data.partition import dirichlet
from experiments.data.partition.feature_skew import by_column
from experiments.data.tasks.hf import hf
from experiments.runners import trainer
from experiments.runners.building import build
from tests.support.hugging_face import RANDOM, save_tokenizer, say, write_rows
from tests.support.hugging_face import datasets as datasets  # a fixture

pytestmark = pytest.mark.usefixtures("datasets")

CHATML = (
    "{% for m in messages %}{{ '[' + m.role + ']' + m.content + eos_token + '\\n' }}{% endfor %}"
    "{% if add_generation_prompt %}[assistant]{% endif %}"
)
# Like the templates of reasoning models, it formats the last turn in another way than earlier ones.
THINKING = CHATML.replace("']' +", "']' + ('(think)' if loop.last and m.role == 'assistant' else '') +")


def dolly(count=24):
    return [
        {"instruction": f"After {k}?", "context": "", "response": "x" * (k % 5) + str(k + 1), "category": "abc"[k % 3]}
        for k in range(count)
    ]


def load(tmp_path, rows, **options):
    return hf("json", options.pop("n", 2), data_files=write_rows(tmp_path / "rows.jsonl", rows), **options)


def read_first_row(task):
    """The text of the first row, and the part of it that has a loss."""
    inputs, targets = task.inputs[0], task.targets[0]
    length = int((targets >= 0).nonzero().max()) + 1
    text = task.tokenizer.decode([*inputs[:length].tolist(), int(targets[length - 1])])
    return text, task.tokenizer.decode(targets[targets >= 0].tolist())


@pytest.mark.parametrize(
    ("row", "template", "text", "trained"),
    [
        ({"prompt": "1+1=", "completion": "2"}, CHATML, "<s>1+1=2</s>", "2</s>"),
        ({"prompt": "1+1=", "completion": "2</s>"}, None, "<s>1+1=2</s>", "2</s>"),
        ({"Prompt": "A:", "Completion": " b"}, None, "<s>A: b</s>", ": b</s>"),  # a token spans the boundary
        (
            {"instruction": "Add", "input": "1 1", "output": "2"},
            CHATML,
            "[user]Add\n\n1 1</s>\n[assistant]2</s>",
            "2</s>",
        ),
        (
            {"instruction": "Hi", "context": None, "response": "Ho", "category": "a"},
            None,
            "<s>### Instruction:\nHi\n\n### Response:\nHo</s>",
            "Ho</s>",
        ),
        (
            {"messages": say("a", "b", "c", "d", "e")},
            CHATML,
            "[user]a</s>\n[assistant]b</s>\n[user]c</s>\n[assistant]d</s>",
            "b</s>d</s>",
        ),
        ({"messages": say("a", "b", "c", "d")}, THINKING, None, "b</s>(think)d</s>"),
        ({"prompt": say("a", "b", "c"), "completion": say("", "d")[1:]}, CHATML, None, "d</s>"),
        ({"conversations": [{"from": "human", "value": "a"}, {"from": "gpt", "value": "b"}]}, CHATML, None, "b</s>"),
    ],
)
def test_loss_covers_only_responses_and_end_tokens(tmp_path, row, template, text, trained):
    task = load(tmp_path, [row] * 20, tokenizer=save_tokenizer(tmp_path / "tokenizer", template))
    found_text, found_trained = read_first_row(task)
    assert found_trained == trained
    assert text in (None, found_text)
    assert ("chat_template" in task.data_traits) == (template == THINKING)
    assert "completion" in task.about.splitlines()[0]


def test_truncated_and_dropped_rows_are_counted(tmp_path):
    rows = [{"prompt": "ab", "completion": "cd"}] * 15  # 5 tokens with the end token
    rows += [{"prompt": "ab", "completion": "long answer"}] * 3
    rows += [{"prompt": "long prompt", "completion": "a"}, {"prompt": "a", "completion": None}]
    task = load(tmp_path, rows, context=5)
    assert "3 rows truncated to task.context=5 tokens; 2 dropped" in task.about
    assert task.train.size + task.test.size == 18
    assert task.inputs.shape[1] == 4
    with pytest.raises(ValueError, match="No training row has a response"):
        load(tmp_path, rows, context=2)


def test_summary_shows_a_sample_and_the_unused_columns(tmp_path):
    rows = [{"instruction": "Which?", "context": "Box 7", "output": "7\x1b", "tools": ["a"], "category": "a"}] * 20
    about = load(tmp_path, rows).about
    assert r"### Instruction:\nWhich?\n\n### Response:\n⟦7\x1b</s>⟧" in about
    assert "not used: context, tools." in about
    assert "task.kind=completion 'task.input=[instruction,context]'" in about
    assert r"Which?\n\nBox 7" in load(tmp_path, rows, kind="completion", input=["instruction", "context"]).about


def test_language_model_of_another_column_warns_that_the_chats_are_unused(tmp_path):
    rows = [{"messages": say("a", "b"), "source": "kitchen"}] * 20
    with pytest.warns(UserWarning, match="messages is not used at all.*task.kind=completion"):
        load(tmp_path, rows, context=4)
    assert "not used: messages" in load(tmp_path, rows, context=4, input=["source"]).about


def test_warning_counts_the_responses_that_the_template_shortens(tmp_path):
    tokenizer = save_tokenizer(tmp_path / "tokenizer", CHATML.replace("m.content", "m.content.split('</think>')[-1]"))
    rows = [{"messages": say("a", "<think>Hm.</think>b" if k < 7 else "b")} for k in range(20)]
    with pytest.warns(UserWarning, match="in 7 of 20 rows.*shortened.*'Hm.</think>b' in 'b</s>'"):
        load(tmp_path, rows, tokenizer=tokenizer)


def test_lost_category_is_named_with_a_context_that_keeps_it(tmp_path):
    rows = [
        {"prompt": "x" * (200 if k % 3 == 2 else 5), "completion": "y", "category": "abc"[k % 3]} for k in range(30)
    ]
    options = {"n": 3, "partition": partial(by_column, column="category")}
    message = r"category c \((\d+) of \1\).*task.context=202"
    with pytest.warns(UserWarning, match=message), pytest.raises(ValueError, match=f"2 groups.*{message}"):
        load(tmp_path, rows, **options)
    assert (
        "0 rows truncated to task.context=202 tokens; 0 dropped" in load(tmp_path, rows, context=202, **options).about
    )


def test_text_and_class_tasks_keep_their_kind_and_suggest_completion(tmp_path):
    alpaca = [{"instruction": f"Say {k}", "input": "", "output": str(k), "text": f"Say {k}: {k}"} for k in range(20)]
    about = load(tmp_path, alpaca, context=4).about
    assert "language model, text" in about
    assert "task.kind=completion" in about
    assert read_first_row(load(tmp_path, alpaca, kind="completion"))[1] in ("0</s>", "1</s>")

    model = partial(libraries.transformers, name="bert", pretrained=False, hidden_size=12, num_hidden_layers=1)
    pairs = [{"prompt": f"Is {k} odd?", "completion": ("no", "yes")[k % 2]} for k in range(20)]
    task = load(tmp_path, pairs, target="completion", model=model)
    assert task.class_names == ("no", "yes")
    assert "task.kind=completion" in task.about


def test_other_columns_are_completions_only_if_the_answers_are_not_classes(tmp_path):
    rows = [{"source": f"{k}", "target": f"{k} squared"} for k in range(20)]
    assert "completion, source → target" in load(tmp_path, rows).about
    assert "completion, instruction → response" in load(tmp_path, dolly(), input="instruction", target="response").about
    with pytest.raises(ValueError, match="class rare of target has one sample"):
        load(tmp_path, [{"source": "a", "target": target} for target in ["yes", "no"] * 10 + ["rare"]])
    with pytest.raises(ValueError, match="encoder-decoder.*DataCollatorForSeq2Seq"):
        load(tmp_path, rows, model=partial(libraries.transformers, name="t5", pretrained=False))
    with pytest.raises(ValueError, match="needs the columns messages.*got text"):
        load(tmp_path, [{"text": "a"}] * 20, kind="completion")
    with pytest.raises(ValueError, match=r"Cannot format row \d"):
        load(tmp_path, [{"messages": ["hello", "hi"]}] * 20)


@pytest.mark.parametrize("column", [None, "category", "topic"])
def test_dirichlet_partitions_completions_by_a_category_column(tmp_path, column):
    rows = [row | {"topic": k % 2} for k, row in enumerate(dolly(60))]
    rows = [row | {"response": str(row[column or "category"])} for row in rows]
    task = load(tmp_path, rows, partition=partial(dirichlet, alpha=1e-3, column=column, min_size=0), seed=1)
    answers = task.targets[task.targets > task.tokenizer.eos_token_id]
    first, second = (set(answers[part].tolist()) for part in task.partition)
    assert first.isdisjoint(second)


def test_each_worker_gets_its_file_in_natural_order(tmp_path):
    for client, letter in ((2, "a"), (9, "b"), (10, "c")):
        rows = [{"prompt": f"{k}", "completion": letter} for k in range(10 * client)]
        (tmp_path / f"client{client}.json").write_text(json.dumps(rows))
    task = hf("json", 3, partial(by_column, column="file"), data_files=f"{tmp_path}/client*.json")
    assert task.partition.sizes.tolist() == [18, 81, 90]
    for part, letter in zip(task.partition, "abc"):
        targets = task.targets[part]
        assert task.tokenizer.decode(targets[targets >= 0].unique().tolist()) == f"</s>{letter}"


def test_training_equals_a_plain_loop_with_masks_and_the_models_own_loss(tmp_path):
    options = ["task=hf", "task.path=json", f"task.data_files={write_rows(tmp_path / 'rows.jsonl', dolly())}", *RANDOM]
    options += ["task.model.name=llama", "n=2", "batch=null", "partition=iid", "algorithm=allreduce", "rounds=3"]
    config = make_config([*options, "optimizer.lr=0.5", "dtype=float64"])
    setup = build(config)
    task, rows = setup.task, []
    model = type(task.oracle.model)(task.oracle.model.config).double()
    model.load_state_dict(task.oracle.model.state_dict())
    trainer.train(config, setup, rows.append)
    assert task.oracle.gradient_path.name == "vmap"

    def compute_loss(numbers):
        """The loss as transformers computes it, for rows that are tokenized here and padded on the left."""
        encode = partial(task.tokenizer.encode, add_special_tokens=False)
        ids, labels = [], []
        for row in (dolly()[k] for k in numbers):
            prompt = encode(f"### Instruction:\n{row['instruction']}\n\n### Response:\n")
            response = [*encode(row["response"]), task.tokenizer.eos_token_id]
            ids.append(torch.tensor(prompt + response))
            labels.append(torch.tensor([-100] * len(prompt) + response))
        pad = partial(torch.nn.utils.rnn.pad_sequence, batch_first=True, padding_side="left")
        return model(pad(ids), attention_mask=pad(ids) > 0, labels=pad(labels, padding_value=-100)).loss

    def find_rows(inputs):
        return [int(task.tokenizer.decode(ids).split("After ")[1].split("?")[0]) for ids in inputs.tolist()]

    optimizer = torch.optim.SGD(model.parameters(), lr=0.5)
    for _ in range(3):
        optimizer.zero_grad()
        sum(compute_loss(find_rows(task.inputs[part])) / 2 for part in task.partition).backward()
        optimizer.step()
    expected = compute_loss(find_rows(task.test_inputs)).item()
    assert rows[-1]["eval/average/loss"] == pytest.approx(expected, rel=1e-5)
    assert expected < rows[0]["eval/average/loss"] - 0.1

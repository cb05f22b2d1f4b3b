"""`GossipTrainer` equals the plain loop to the last bit: training, evaluation, resume within an epoch, LoRA, the best model."""

import pytest
import torch

import graphs
from tests.gossip.integrations import callbacks, own_saves, saves, straggler
from tests.gossip.integrations import reference as ref
from tests.releases.checkpoints import frameworks

NAMES = [
    "released",
    "straggler",
    *saves.TRAINER,
    *own_saves.TRAINER,
    "trainer/CopiesAverage/",
    "dpsgd",
    "choco, overlap",
    "diloco",
    "lora",
    "bf16",
]
# The first label is never predicted, but the Trainer would count it.
SAMPLES = [{"input_ids": t, "labels": torch.cat([torch.tensor([-100]), t[1:]])} for t in ref.TOKENS]


def gpt(lora, dropout=0.0):
    import peft
    from transformers import GPT2Config, GPT2LMHeadModel

    torch.manual_seed(0)
    sizes = {"vocab_size": 16, "n_positions": 5, "n_embd": 8, "n_layer": 1, "n_head": 2}
    model = GPT2LMHeadModel(GPT2Config(**sizes, resid_pdrop=dropout, embd_pdrop=0.0, attn_pdrop=0.0))
    return peft.get_peft_model(model, peft.LoraConfig(r=2, task_type="CAUSAL_LM")) if lora else model


def trained(case, model, folder, resume=None, defaults=False, **more):
    from transformers import TrainerCallback, TrainingArguments

    from gossip.integrations.transformers import GossipTrainer

    class Watch(TrainerCallback):
        def on_step_end(self, args, state, control, **_):
            own[state.global_step] = ref.flat(model)

        def on_prediction_step(self, args, state, control, **_):
            evaluated[state.global_step] = ref.flat(model)

    own, evaluated = {}, {}
    args = TrainingArguments(
        folder,
        use_cpu=True,
        num_train_epochs=2,
        per_device_train_batch_size=2,
        gradient_accumulation_steps=2,
        max_grad_norm=ref.CLIP,
        bf16=bool(case.autocast),
        train_sampling_strategy="random" if defaults else "sequential",
        eval_strategy="steps",
        eval_steps=2,
        save_steps=2,
        logging_steps=4,
        disable_tqdm=True,
        report_to="none",
        **more,
    )
    trainer = GossipTrainer(
        model,
        args,
        train_dataset=SAMPLES,
        eval_dataset={"held": SAMPLES[:6]},
        optimizers=(None, None) if defaults else ref.optimizers(model),
        callbacks=[Watch()],
        algorithm=case.algorithm,
        graph=graphs.path,
        options=case.options,
    )
    trainer.train(resume and str(resume))
    return trainer, own, evaluated


def check(name, folder):
    if name == "released":
        frameworks.check("trainer", folder)
    elif name == "straggler":
        straggler.check(straggler.in_trainer, folder)
    elif name in saves.TRAINER:
        saves.TRAINER[name](folder)
    elif name in own_saves.TRAINER:
        own_saves.TRAINER[name](folder)
    elif name in callbacks.NAMES:
        callbacks.check(name, folder)
    else:
        compare(name, folder)


def compare(name, folder):
    case, lora = ref.CASES.get(name, ref.Case()), name == "lora"
    worst = {"load_best_model_at_end": True, "metric_for_best_model": "held_loss", "greater_is_better": True}
    best, steps, evaluated = trained(case, gpt(lora), folder, **worst)
    resumed, later, _ = trained(case, gpt(lora), folder / "again", folder / "checkpoint-2")
    own, average, final, metrics = ref.plain(case, gpt(lora), lambda model, t: model(input_ids=t, labels=t).loss)
    ref.assert_equal(steps, own)
    ref.assert_equal(later, {step: own[step] for step in range(3, 9)})
    ref.assert_equal(evaluated, {step: average[step] for step in (2, 4, 6, 8)})
    ref.assert_equal(ref.flat(resumed.model), final)
    assert best.state.best_global_step < ref.STEPS
    ref.assert_equal(ref.flat(best.model), average[best.state.best_global_step])
    ref.assert_logged([row for row in resumed.state.log_history if "loss" in row][-1], metrics)
    if name == "diloco":  # with shuffling, dropout and the Trainer's own optimizer; and a second train() of one Trainer
        trainer, steps, _ = trained(case, gpt(lora, 0.2), folder / "defaults", defaults=True)
        unbroken = steps.pop(8)
        trainer.train(str(folder / "defaults" / "checkpoint-6"))
        ref.assert_equal(steps[8], unbroken)


@pytest.mark.integration
@pytest.mark.parametrize("name", NAMES)
def test_the_trainer_equals_the_plain_loop(name, tmp_path_factory):
    failure = ref.failures(tmp_path_factory, check, NAMES, ref.TRANSFORMERS)[name]
    assert not failure, failure

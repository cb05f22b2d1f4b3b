# Next-character prediction on any text, a file or a folder of them: gossip-sgd train task=text task.path=FILE
defaults:
  - model: gpt
  - _self_
_target_: experiments.data.tasks.text.text
path: ???  # the file or folder to read
context: 64        # characters that the model sees
test: 0.1          # the share at the end of each text that is held out for testing, unless files are named val or test
test_samples: 256  # null: all
lora: null  # train only low-rank adapters: their rank, or fields of peft's LoraConfig
n: ${n}
partition: ${partition}
batch: ${batch}
seed: ${seed}
dtype: ${dtype}
device: ${device}

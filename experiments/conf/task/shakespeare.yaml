# The next character of Shakespeare; each role a client: partition=by_column partition.column=role
defaults:
  - model: gpt
  - _self_
_target_: experiments.data.tasks.shakespeare.shakespeare
context: 64        # characters that the model sees
test: 0.1          # share of each text, its end
test_samples: 256  # null: all
lora: null  # train only low-rank adapters: their rank, or fields of peft's LoraConfig
n: ${n}
partition: ${partition}
batch: ${batch}
seed: ${seed}
dtype: ${dtype}
device: ${device}

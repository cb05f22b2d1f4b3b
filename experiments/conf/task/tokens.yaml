# Next-token prediction on .bin or .npy files of any size: gossip-sgd train task=tokens task.path=FOLDER
defaults:
  - model: gpt
  - _self_
_target_: experiments.data.tasks.tokens.Tokens
path: ???          # a folder with train and val files, or with a subfolder for each source
context: 256       # tokens of a sample
vocabulary: null   # the vocabulary size; null: from tokens.json or meta.pkl, or else from the largest token
token_dtype: null  # of files without a header: uint8, uint16, uint32, int64; null: by tokens.json, else by their content
test_samples: 256  # null: all
lora: null  # train only low-rank adapters: their rank, or fields of peft's LoraConfig
n: ${n}
partition: ${partition}
batch: ${batch}
seed: ${seed}
dtype: ${dtype}
device: ${device}

# @package _global_
# The 20 M protocol of github.com/WangZesen/tiny-llm (configs/packed8-20m-awc.yaml): a Llama on C4, 8 workers on one GPU.
# gossip-sgd data dataset=allenai/c4 name=en tokenizer=TinyLlama/TinyLlama-1.1B-intermediate-step-1431k-3T \
#     train_tokens=4.1e8 out=data/c4
# gossip-sgd train study=tiny_llm task.path=data/c4 device=cuda
#
# It differs from the original in these points:
# - Weight decay shrinks a worker's own model here, and the mixed model there. That is a difference of η λ (W − I) x in a step.
# - All 3,114 steps have a full batch. There, 40 of 3,119 are shorter.
# - The data are the start of C4 here, and a shuffled stream of it there.
# - The loss is that of 1,024 samples. There, the last one is that of the whole validation set. For this, write the files with
#   val_tokens=2e8, and give task.test_samples=null evaluate_every_tokens=1e9.
defaults:
  - override /optimizer: adamw
  - override /scheduler: cosine
  - override /schedule: one_peer_exponential
  - override /task: tokens
  - override /task/model: llama
  - override /partition: iid
study: tiny_llm
n: 8
batch: 16  # 131,072 tokens in a step of all workers
tokens: 408068096
evaluate_every_tokens: 10207232
evaluate_workers: false
warmup_steps: ${gossip.share:0.05,${gossip.steps:}}
cosine_floor: 0.1
overlap: true  # adapt while combining: the gradient is taken before the mixing, and AdamW's step is added to the mixed model
clip: 1.0
decay_norms: false
precision: bf16
optimizer:
  lr: 0.0056
  betas: [0.95, 0.999]
  weight_decay: 0.1
task:
  context: 1024
  vocabulary: 32000
  test_samples: 1024
  model:
    layers: 8
    width: 320
    heads: 5
    ffn_width: 896

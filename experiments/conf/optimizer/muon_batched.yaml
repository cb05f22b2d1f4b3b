# muon_hidden for all workers in one batch, and in float32 on a CPU: much faster, but without the rounding of bfloat16
_target_: gossip.ByRole
_convert_: all
matrices:
  _target_: gossip.BatchedMuon
  _partial_: true
  lr: 0.02
others:
  _target_: torch.optim.AdamW
  _partial_: true
  lr: 0.001
lr: 1.0  # factor of both
layout: null  # the model's
hidden: null  # patterns of the hidden matrices' names, such as ['blocks.*']; null: see gossip.hidden_matrices
kernels: false  # true: Muon also steps the hidden convolution kernels, flattened to matrices

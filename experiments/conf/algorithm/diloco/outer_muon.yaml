# DiLoCo whose outer optimizer is Muon, with a cosine decay over the rounds. Give it plain SGD with a small rate for the local steps.
# For a conv net, add +algorithm.outer.optimizer.kernels=true, so that Muon steps the convolution kernels too.
_target_: gossip.DiLoCo
optimizer: ${optimizer}
outer:
  _target_: gossip.scheduled
  optimizer:
    _target_: gossip.ByRole
    matrices:
      _target_: gossip.BatchedMuon
      _partial_: true
      lr: 0.05
      momentum: 0.6
      weight_decay: 0.03
    others:
      _target_: torch.optim.AdamW
      _partial_: true
      lr: 0.004
    lr: 2.5  # multiplies both learning rates
  scheduler:
    _target_: torch.optim.lr_scheduler.CosineAnnealingLR
    _partial_: true
    T_max: ${rounds}
by: ring  # the all-reduce algorithm: ring, doubling, direct or graph
compressor: ${compressor}
beta: 0.9  # the decay of error feedback: the share of the compression error that is kept and sent later

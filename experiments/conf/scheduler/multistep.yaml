_target_: experiments.schedulers.multistep
_partial_: true
milestones: [0.5, 0.75]  # fractions of the run if all are below 1, else in `unit`
gamma: 0.1               # the learning rate is multiplied by this at each milestone
unit: epochs             # or steps
steps: ${gossip.steps:}

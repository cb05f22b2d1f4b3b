_target_: experiments.schedulers.multistep
_partial_: true
milestones: [0.5, 0.75]  # shares of the run if all are below 1, else in `unit`
gamma: 0.1               # factor of the learning rate at each
unit: epochs             # or steps
steps: ${steps:}

# gossip-sgd train recipe=choco_block_sign topology=ring n=16 task=digits
defaults:
  - schema
  - compressor: identity  # before the algorithm, which may choose another default
  - algorithm: dpsgd
  - optimizer: sgd
  - scheduler: constant
  - topology: ring
  - weights: auto
  - schedule: static
  - task: digits
  - partition: ${partition:dirichlet,${oc.select:task,none}}  # task=tokens has iid
  - launch: here
  - cost: none
  - clock: ${clock:lockstep,${algorithm},${launch}}  # algorithm=adpsgd has another
  - faults: none
  - attack: none
  - _self_
  - recipe: null
  - study: null
  - optional study/lr: ${study}_${algorithm}  # what a study sets for one method only
  - optional study/gamma: ${study}_${algorithm}_${compressor}
  - override hydra/hydra_logging: quiet
  - override hydra/job_logging: quiet

n: 16                 # workers
rounds: 300
epochs: null          # passes over the data; sets rounds
tokens: null          # of all workers together, for a language model; sets rounds
budget: null          # simulated:7.5 (seconds) or megabytes:10 (per worker); sets rounds, and stretches warm-up and decay
fitted: null          # written by a budget: the keys that follow from it
seed: 0               # of the data split, the initial model and all sampling; random graphs have their own, topology.seed
init: common          # all workers start from one model; independent: each worker draws its own
batch: 32             # samples per worker and local step
accumulate: 1         # batches per local step, one after the other: the step of a batch that is so many times as large
label_smoothing: 0.0  # share of a target that goes evenly to all classes, in training
objective: workers    # the mean loss over workers, or over samples: workers then count by their number of samples
clip: null            # largest 2-norm of the gradient that the optimizer gets; null: any
local_steps: 1        # local steps per round
local_epochs: null    # sets local_steps
interval: null        # in the place of local_steps: each worker steps for so many simulated seconds per round; needs a cost
warmup_epochs: 0.0    # in which the learning rate rises linearly
warmup_steps: null    # the same in local steps, in the place of warmup_epochs
warmup_tokens: null   # the same in tokens of all workers
warmup_from: null     # the learning rate of the first step; null: near 0
cosine_floor: 0.0     # share of the peak learning rate at which scheduler=cosine ends
decay_norms: true     # false: no weight decay on normalisation layers
decay_biases: true    # false: none on biases
decay_also: null      # a pattern of names of parameters that decay in spite of these two, such as "*.projection.*"
per_layer: false      # compress each parameter tensor by itself
overlap: false        # overlap communication with the computation of gradients; a number: during so many local steps
compile: false        # gradients, by a C++ compiler; auto: if the run is long enough to benefit
dtype: float32
precision: full       # bf16: forward passes under autocast; models and messages stay float32
buffers: local        # BatchNorm's statistics: each worker keeps its own, or mix: they are mixed by W after each round
batchnorm: estimate   # the averaged model's statistics: estimated on training batches, or pool: from the workers' running ones
device: cpu           # cuda: each process takes its own GPU; cuda:1, mps
backend: auto         # between processes: nccl, gloo, or auto, which is nccl where the GPUs and the options allow it
force: false          # run although the algorithm refuses the schedule
nonfinite: stop       # a worker's model holds NaN: stop, or skip, and it goes on from its neighbours' average
evaluate_every: 25    # rounds
evaluate_every_epochs: null  # sets evaluate_every
evaluate_every_tokens: null  # sets evaluate_every
evaluate_workers: true  # false: only the averaged model is tested, except at the end
validation: 0.0       # share of the training samples that is held out, for the metrics val_…
worker_tests: 0.0     # share of its samples that is each worker's own test set, for the metrics local_…
final_average: false  # after the last round every worker takes the averaged model
checkpoint_every: 0   # rounds; 0: no checkpoint
checkpoint_sharded: false     # each process writes its own part
checkpoint_background: false  # the same, in a thread while training continues
resume: null          # folder of a run to go on from
resume_average: false # every worker starts at the averaged model, also with another n
count_idle: false     # true: a walk counts the samples, seconds and models of idle workers too, as before 0.5.0
code: null            # the version of your own code; null: a digest of its files
track: offline        # W&B: off, offline, online; or tensorboard
progress: true

hydra:
  output_subdir: null  # .hydra is written by the run itself, once it is sure that the folder is its own
  run:  # microseconds, for commands that are started together
    dir: runs/${now:%Y-%m-%d}/${now:%H-%M-%S-%f}
  sweep:
    dir: runs/${now:%Y-%m-%d}/${now:%H-%M-%S-%f}
    subdir: ${hydra.job.num}
  job:
    chdir: false
  help:
    app_name: gossip-sgd train
    header: |
      Gossip SGD: one decentralized training run, or a sweep of them with -m.

        gossip-sgd train recipe=choco_block_sign topology=ring n=16 task=digits
        gossip-sgd train -m algorithm=dpsgd,choco compressor=block_sign topology=ring,torus seed=0,1,2
        gossip-sgd train study=demo -m         # a study sets everything, the sweep included
        gossip-sgd train recipe=choco_nearest  # a method with its tuned learning rate and γ

      n                 the number of workers
      rounds            each is local_steps gradient steps per worker, then one exchange
      interval          in the place of local_steps: each worker steps for so many simulated seconds, at its pace in cost
      epochs            passes over the data, instead of rounds; likewise local_epochs and evaluate_every_epochs
      tokens            of all workers together, instead of rounds; likewise warmup_tokens and evaluate_every_tokens
      budget            simulated:7.5 or megabytes:10: as many rounds as cost at most this, with warm-up and decay fitted to them
      warmup_epochs     the learning rate rises linearly for so long, from warmup_from; scheduler=multistep or cosine lowers it
      warmup_steps      the same in local steps
      cosine_floor      the share of the peak learning rate at which scheduler=cosine ends
      decay_norms       false: no weight decay on normalisation layers; decay_biases=false: none on biases
      decay_also        a pattern of names of parameters that decay all the same
      per_layer         compress each parameter tensor by itself
      batch             samples per worker and local step; null: all of them
      accumulate        batches per local step: the step of a batch that is so many times as large, with the memory of one
      label_smoothing   the share of a target that goes evenly to all classes, in training only
      objective         workers: minimise the mean of the workers' losses; samples: the mean over all samples, so that a worker
                        counts by its number of samples (its gradients are scaled, which local Adam ignores)
      clip              the maximum 2-norm of the vector that the optimizer gets. This is usually each worker's own gradient. It is
                        the averaged gradient in allreduce, compressed_allreduce and powersgd, and the tracked gradient in gradient
                        tracking. A run prints a note whenever it is not the worker's own gradient
      overlap           send before the gradient: the exchange is in flight meanwhile
      seed              of the data split, the start and all randomness; only random graphs have their own, topology.seed
      init              common: all workers start from one model; independent: each worker draws its own initial model
      launch            here: all workers in this process; workers: a process each; blocks: several in each process
      clock             lockstep: rounds; asynchronous, swarm, hybrid, adaptive, paced: virtual time; live: real time,
                        with launch=workers
      cost              simulated seconds: stragglers, lan, wan, datacenter, routed, fibre, file; none
      faults            kill, rejoin, pause, cut, drop: failures of workers and links, simulated or real
      attack            sign_flip, label_flip, noise, inner_product, a_little_is_enough, dissensus, mimic: what some workers
                        send; metrics are of the honest ones. FILE.py:NAME is an attack of your own
      compile           true: gradients are compiled, which needs a C++ compiler; auto: if the run is long enough to earn it back
      force             run although the algorithm refuses the schedule
      nonfinite         stop: a model that holds NaN ends the run, and its worker is named; skip: that worker is left out of the
                        exchange, and goes on from its neighbours' average
      evaluate_every    rounds between evaluations
      evaluate_workers  false: only the averaged model is tested, except at the end
      validation        share of the training samples that is held out: the metrics val_…, which tune then uses
      worker_tests      share of its samples that is each worker's own test set: the metrics local_…
      final_average     after the last round every worker takes the averaged model
      checkpoint_every  rounds between checkpoints; with 0, no model is saved. resume=FOLDER continues a run from its last one
      resume_average    resume from the averaged model, also with another n
      count_idle        true: a walk counts idle workers too; runs from before 0.5.0 get it when they are continued
      code              the version of your own code, by default a digest of its files; only runs of one version are averaged
      track             W&B: offline (no account needed), online; tensorboard; off
      dtype, device     float32 or float64; cpu, cuda (each process takes its own GPU), cuda:1 or mps
      backend           between processes: nccl, gloo, or auto, which is nccl where the GPUs and the options allow it
      precision         full, or bf16: forward passes under autocast
      buffers           local: each worker keeps its own BatchNorm statistics; mix: they are mixed by W after each round
      batchnorm         estimate: the averaged model's BatchNorm statistics are estimated on training batches; pool: they are
                        pooled from the workers' running statistics
      progress          the progress bar

      The record is written to runs/DATE/TIME, and runs/latest links to it. To read it, see gossip-sgd compare --help.
  callbacks:
    sweep:
      _target_: experiments.config.sweep.Sweep
    launcher_advice:
      _target_: experiments.config.parallel.LauncherAdvice

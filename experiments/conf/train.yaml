# gossip-sgd train recipe=choco_block_sign topology=ring n=16 task=digits
defaults:
  - gossip_schema
  - compressor: identity  # before the algorithm, which may choose another default
  - algorithm: dpsgd
  - optimizer: sgd
  - scheduler: constant
  - topology: ring
  - weights: auto
  - schedule: static
  - task: digits
  - partition: ${gossip.partition:dirichlet,${oc.select:task,none}}  # task=tokens has iid
  - launch: here
  - cost: none
  - clock: ${gossip.clock:lockstep,${algorithm},${launch}}  # algorithm=adpsgd defaults to an asynchronous clock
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
tokens: null          # training tokens of all workers together, for a language model; sets rounds
budget: null          # simulated:7.5 (seconds) or megabytes:10 (per worker); sets rounds, and stretches warm-up and decay
fitted: null          # filled in by the run: the values that it has derived from budget
seed: 0               # the seed of the data split, the initial model and all sampling; random graphs use topology.seed
init: common          # all workers start from one model; independent: each worker draws its own
batch: 32             # samples per worker and local step
accumulate: 1         # batches whose gradients are accumulated in one local step
label_smoothing: 0.0  # of the training loss only
objective: workers    # the mean loss over workers, or over samples: workers then count by their number of samples
clip: null            # the maximum 2-norm of the gradient that the optimizer gets; null: no clipping
local_steps: 1        # local steps per round
local_epochs: null    # sets local_steps
interval: null        # replaces local_steps: each worker steps for this many simulated seconds per round; needs a cost
warmup_epochs: 0.0    # the length of the linear warm-up of the learning rate
warmup_steps: null    # the same in local steps, instead of warmup_epochs
warmup_tokens: null   # the same in tokens of all workers
warmup_from: null     # the learning rate of the first step; null: near 0
cosine_floor: 0.0     # the fraction of the peak learning rate at which scheduler=cosine ends
decay_norms: true     # false: no weight decay on normalisation layers
decay_biases: true    # false: no weight decay on biases
decay_also: null      # a name pattern of parameters that get weight decay despite the two options above, such as "*.projection.*"
per_layer: false      # compress each parameter tensor by itself
overlap: false        # overlap communication with the computation of gradients; a number: with this many local steps
compile: false        # true: compile the gradient computation with a C++ compiler; auto: only if that saves time
dtype: float32        # of the models and the data: float32 or float64
precision: full       # bf16: forward passes under autocast; models and messages stay float32
buffers: local        # BatchNorm's statistics: each worker keeps its own, or mix: they are mixed by W after each round
batchnorm: estimate   # the averaged model's statistics: estimated on training batches, or pool: from the workers' running ones
device: cpu           # cuda: each process takes its own GPU; cuda:1, mps
backend: auto         # between processes: nccl, gloo, or auto, which is nccl where the GPUs and the options allow it
deterministic_algorithms: false  # true: only torch's deterministic algorithms, so that a run on a GPU repeats exactly
audit: auto           # compare your own model with a plain loop before the run; true: also above 128 MiB; false: never
force: false          # run even if the graph or schedule does not meet the algorithm's requirements
nonfinite: stop       # if a worker's model holds NaN, stop ends the run; with skip, it continues from its neighbours' average
evaluate_every: 25    # rounds
evaluate_every_epochs: null  # sets evaluate_every
evaluate_every_tokens: null  # sets evaluate_every
evaluate_workers: true  # false: only the averaged model is tested, except at the end
evaluate_train: false # true: also evaluate on all training samples, for the metrics train_…; a number: on this many
evaluate_with: null   # FILE.py:NAME, a function of (model, task) that returns further metrics
higher_is_better: null  # a metric of your own that should be high, or a list of such names
lower_is_better: null   # metrics of your own that should be low
validation: 0.0       # the fraction of the training samples that is held out, for the metrics val_…
worker_tests: 0.0     # the fraction of each worker's samples held out as its local test set, for the metrics local_…
final_average: false  # true: after the last round every worker takes the averaged model; timed: its cost counts too
checkpoint_every: 0   # rounds; 0: no checkpoint
checkpoint_sharded: false     # each process writes its own part
checkpoint_background: false  # the same, in a thread while training continues
resume: null          # the folder of a run to continue
resume_average: false # every worker starts at the averaged model, also with another n
average_attackers: false  # true: final_average and resume_average include the models of attackers
count_idle: false     # true: a random walk counts the samples, seconds and models of idle workers too, as before 0.5.0
code: null            # the version of your own code; null: a digest of its files
measure_gap: false    # true: record the effective gap even if it must be measured, as for CHOCO, which takes seconds
track: offline        # W&B: off, offline, online; or tensorboard
progress: true

hydra:
  output_subdir: null  # the run writes .hydra itself, after checking that the folder holds no other run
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
      recipe            a method with its settings, which need not be the algorithm of the same name
      rounds            the length of the run. In a round, each worker takes local_steps gradient steps and then communicates
      interval          replaces local_steps: in a round, each worker takes as many steps as fit into this many simulated seconds.
                        The option cost sets each worker's speed
      epochs            the length in passes over the data, instead of rounds. local_epochs and evaluate_every_epochs also count
                        in epochs
      tokens            the length in tokens of all workers together, instead of rounds. warmup_tokens and evaluate_every_tokens
                        also count in tokens
      budget            the length as a cost: simulated:7.5 (seconds) or megabytes:10 (per worker). The run takes as many rounds
                        as fit into the budget, and the warm-up and the decay of the learning rate are scaled to that length
      warmup_epochs     the length of a linear warm-up of the learning rate, which starts at warmup_from. To decay the rate
                        afterwards, give scheduler=multistep or scheduler=cosine
      warmup_steps      the length of the warm-up in local steps, instead of epochs
      cosine_floor      the fraction of the peak learning rate at which scheduler=cosine ends
      decay_norms       false: no weight decay on normalisation layers. decay_biases=false does the same for biases
      decay_also        a name pattern of parameters that get weight decay even if decay_norms or decay_biases excludes them
      per_layer         true: each parameter tensor is compressed separately
      batch             the batch size of each worker; null: all of the worker's samples
      accumulate        the number of batches whose gradients a local step accumulates, which needs only the memory of one batch
      label_smoothing   the label smoothing of the training loss. The test loss is not smoothed
      objective         workers: minimise the mean of the workers' losses. samples: minimise the mean loss over all samples, which
                        weights each worker by its number of samples. This scales the gradients, which a local Adam ignores
      clip              the maximum 2-norm of the vector that the optimizer gets. A note says if that is not the worker's own gradient
      overlap           true: a worker sends its message first, and computes its gradient while the message is in flight
      seed              the seed of the data split, the initial model and all sampling. Random graphs use topology.seed instead
      init              common: all workers start from one model. independent: each worker draws its own initial model
      launch            here: all workers run in this process. workers: one process per worker. blocks: several workers per process
      clock             lockstep: synchronous rounds. asynchronous, swarm, hybrid, adaptive, paced: workers step at their own pace,
                        in simulated time. live: the protocol of real asynchronous workers, simulated or with launch=workers
      cost              the model of compute and network speed from which simulated seconds are computed: stragglers, lan, wan,
                        datacenter, routed, fibre, file, or none
      faults            failures of workers (kill, rejoin, pause) or of links (cut, drop), in a simulation or in real processes
      attack            what Byzantine workers do: sign_flip, label_flip, noise, inner_product, a_little_is_enough, dissensus,
                        mimic, or your own FILE.py:NAME. The metrics then cover only the honest workers
      compile           true: the gradient computation is compiled, which needs a C++ compiler. auto: it is compiled only if that
                        saves more time than it takes
      force             true: run even if the graph or schedule does not meet the algorithm's requirements
      nonfinite         what happens if a worker's model holds NaN. stop: the run ends and names the worker. skip: the worker is
                        left out of the exchange, and continues from its neighbours' average
      evaluate_every    rounds between evaluations
      evaluate_workers  false: only the averaged model is evaluated during the run. The workers' models are evaluated at the end
      evaluate_train    true: also evaluate the models on all training samples, which gives train_loss and the other metrics
                        train_…. A number: on a fixed random sample of this size
      evaluate_with     FILE.py:NAME, a function of (model, task) that returns further metrics by name, such as a gradient norm.
                        next(task.blocks(task.train, 2000)) gives inputs and targets, for task.loss(model(inputs), targets)
      higher_is_better  metrics of your own that should be high, as in higher_is_better=[fit,reward]. lower_is_better names those
                        that should be low. Without either, words such as accuracy or loss in the name decide
      validation        the fraction of the training samples that is held out for the metrics val_…, which tune then optimises
      worker_tests      the fraction of each worker's samples that is held out as its own test set, for the metrics local_…
      final_average     true: after the last round, every worker's model is replaced by the averaged model
                        timed: the same, and the cost model times this all-reduce, which a budget then pays for
      checkpoint_every  rounds between checkpoints; with 0, no model is saved. resume=FOLDER continues from the last checkpoint
      resume_average    true: all workers resume from the averaged model, so n may differ from that of the checkpoint
      average_attackers true: final_average and resume_average include the models of attackers
      count_idle        true: random-walk algorithms count the samples, seconds and models of idle workers too
      code              a version label for your own code, by default a hash of its files. compare averages only runs with the
                        same label
      measure_gap       true: record the method's effective gap even if that takes a simulation without gradients, as for CHOCO
      track             offline or online: log to W&B, where offline needs no account. tensorboard: log to TensorBoard. off: neither
      dtype, device     float32 or float64; cpu, cuda (each process takes its own GPU), cuda:1 or mps
      backend           the backend between processes: nccl, gloo or auto. auto chooses nccl if the GPUs and the options allow it
      deterministic_algorithms  true: use only torch's deterministic algorithms, so that a run on a GPU repeats exactly
      audit             auto: compare your own model with a plain loop before the run. true: also above 128 MiB. false: never
      precision         full, or bf16 to run forward passes under autocast
      buffers           local: each worker keeps its own BatchNorm statistics. mix: workers gossip them after each round
      batchnorm         how the averaged model gets its BatchNorm statistics. estimate: from training batches. pool: from the
                        workers' running statistics
      progress          false: hide the progress bar

      The run's metrics are written to runs/DATE/TIME, and runs/latest links to it. To read them, see gossip-sgd compare --help.
  callbacks:
    sweep:
      _target_: experiments.config.sweep.Sweep
    launcher_advice:
      _target_: experiments.config.parallel.LauncherAdvice

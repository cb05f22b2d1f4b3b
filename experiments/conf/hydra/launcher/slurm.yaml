# One Slurm job per run of a sweep, by submitit: pip install '.[slurm]' in the clone, then
# gossip-sgd train -m hydra/launcher=slurm hydra.launcher.account=… hydra.launcher.partition=… seed=0,1,2
defaults:
  - submitit_slurm
  - _self_

account: null         # the Slurm account to charge; null: the cluster's default
partition: null       # the Slurm partition (queue)
timeout_min: 60       # minutes per run
cpus_per_task: 4      # launch=workers starts its processes on these
mem_gb: 8
gpus_per_node: null
array_parallelism: 64 # the maximum number of simultaneous runs

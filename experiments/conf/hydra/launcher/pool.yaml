# The jobs of a sweep run side by side on this machine, even if they run your own code:
# gossip-sgd train -m hydra/launcher=pool algorithm=mine.py:Mine seed=0,1,2
defaults:
  - basic  # experiments.config.sweeps.launcher takes its place

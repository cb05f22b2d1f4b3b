# @package _global_
# CHOCO-SGD's logistic regression on LIBSVM's epsilon, 400,000 samples of 2,000 features (arXiv 1902.00340).
# gossip-sgd train -m study=choco_convex task.data=epsilon_normalized.bz2
#
# The file is not downloaded. Its dense matrix takes 6.4 GB and is cached.
#
# The learning rates, γ and compression ratios are those of the authors' code, epfml/ChocoSGD. It differs in these ways:
# - Its CHOCO-SGD mixes the old public copies and then compresses, which is overlap=true here. Its D-PSGD has no overlap.
# - Its QSGD divides by 1 + min(d / s², √d / s) = 3.795, and gossip.QSGD by 2.795.
# - It also runs a split sorted by label, five repeats, and the baselines centralized SGD, DCD-PSGD and ECD-PSGD.
# - It draws samples with replacement.
# study=choco_convex_authors is closer to that code. The effect of these differences on epsilon has not been measured.
defaults:
  - override /scheduler: inverse_time
  - override /task: logistic
  - override /partition: iid
study: choco_convex
n: 9
batch: 1
epochs: 10
evaluate_every_epochs: 0.1
dtype: float64
optimizer:
  lr: 20.0  # η_t = 0.1 / (λ (t + d)) with λ = 1 / 400,000 and d = 2,000
scheduler:
  offset: 2000
task:
  data: epsilon_normalized.bz2
hydra:
  sweep:
    dir: runs/choco_convex/${now:%Y-%m-%d_%H-%M-%S}
  sweeper:
    params:
      recipe: dpsgd,choco_topk,choco_randk,choco_qsgd

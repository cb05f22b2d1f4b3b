# @package _global_
# The demo: four tuned methods on two graphs, three seeds, digits split by Dirichlet(0.1). `make demo` runs it.
study: demo
n: 16
rounds: 300
evaluate_every: 15
track: "off"
hydra:
  sweep:
    dir: runs/demo/${now:%Y-%m-%d_%H-%M-%S}
  sweeper:
    params:
      recipe: dpsgd,choco_topk,choco_block_sign,allreduce
      topology: ring,torus
      seed: 0,1,2

_target_: gossip.APIBCD
optimizer: ${optimizer}
pull: 1.0  # how strongly the tokens attract the models
tokens: 1

_target_: gossip.PrivateHeads
optimizer: ${optimizer}
private: null  # names of modules or parameters; null: the last layer
layout: null  # that of the model

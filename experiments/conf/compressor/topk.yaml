_target_: gossip.TopK
ratio: 0.01
indices: auto  # plain, packed
chunk: null  # select the largest coordinates separately in each chunk of this size

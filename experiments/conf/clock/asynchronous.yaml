# Asynchronous training in simulated time. Each worker steps at its own pace, applies stale gradients, and exchanges with one
# neighbour at a time. With algorithm=dpsgd this is AD-PSGD (SwarmSGD with local_steps), with sgp it is push-sum, and with
# allreduce it is a parameter server. cost= sets how long steps and messages take.
_target_: gossip.Asynchronous
geometric: false      # true: draw the number of local steps from a geometric distribution with mean local_steps
interval: null        # exchange after as many local steps as fit into this many seconds; see clock=paced
adapt_first: false    # true: apply the gradient before the two workers average, instead of after
wait: true            # true: wait for the neighbour's reply before starting the next gradient
bound: null           # the most steps that a worker may be ahead of the slowest; null: no limit
groups: null          # groups that are synchronous internally: their number, or lists of workers; see clock=hybrid
phases: []            # the mode from each round on, such as [[0, synchronous], [100, asynchronous]]
waiting: null         # [low, high]: turn asynchronous when a barrier would waste a share of time above high, and back below low
weigh: true           # for sgp: multiply steps by the push-sum weight w. Otherwise a small w needs a small learning rate
reweight: false       # scale steps by mean steps / own steps, so that the data of fast workers do not count more
every_seconds: null   # evaluate at this interval of simulated seconds, instead of every few rounds

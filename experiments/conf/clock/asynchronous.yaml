# Virtual time: every worker at its own pace, stale gradients, exchanges of two. AD-PSGD with dpsgd, SwarmSGD with local_steps,
# push-sum with sgp, a parameter server with allreduce; how long things take is said by cost=.
_target_: gossip.Asynchronous
geometric: false      # draw the number of local steps, with mean local_steps
interval: null        # exchange after as many local steps as fit into so many seconds; see clock=paced
adapt_first: false    # apply the gradient before the two average
wait: true            # for the answer, before the next gradient is begun
bound: null           # steps that a worker may be ahead of the slowest; 0: none
groups: null          # synchronous inside: how many groups, or lists of workers; see clock=hybrid
phases: []            # [[0, synchronous], [100, asynchronous]]: modes by round
waiting: null         # [low, high]: asynchronous above the share `high` of time that a barrier would waste, back below low
weigh: true           # of sgp: multiply steps by the push-sum weight w; without, small w need a small lr
reweight: false       # scale steps by mean steps / own steps, so that the data of fast workers do not count more
every_seconds: null   # evaluate on a grid of virtual seconds, rather than of rounds

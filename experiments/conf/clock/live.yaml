# Workers average in pairs and wait for nobody: in real time with launch=workers, and otherwise in the simulated time of cost=.
# Simulated workers know the total of all steps at once; real ones learn it from messages, and stop a little later.
# cost.processing counts for the exchanges that a worker begins. It delays the next step, but not the message.
# +clock.handshake=false simulates large messages without their handshake.
kind: live  # identifies this choice; leave it as it is
reweight: false  # scale steps by mean steps / own steps, so that the data of fast workers do not count more
consensus: null  # rounds of gossip at the end; null: until the disagreement is down to 1 %, or none with a budget
pace: null       # the minimum seconds per step, as one value or one per worker; it emulates slow machines on one host
eager_bytes: null  # simulated messages above this size need a handshake; null: 4 MiB, as in real workers

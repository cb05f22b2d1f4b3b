# One process per worker.
kind: workers
threads: null  # torch threads per process; cores / processes if null
timeout: 300  # seconds, the bound of every wait; with idle workers it counts from the last step of any worker

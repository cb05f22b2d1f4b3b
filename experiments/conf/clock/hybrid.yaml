# Each group of workers is synchronous internally. One member of a group exchanges asynchronously with the other groups.
defaults:
  - asynchronous
groups: 4  # the number of groups of consecutive workers, or lists of workers

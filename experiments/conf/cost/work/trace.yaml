_target_: gossip.work.Trace
path: ???  # a line per step, a column per worker, in seconds
separator: null  # null: found from the file; or comma, semicolon, tab, space
decimal: null    # or point, comma
header: null     # or true, false
encoding: null   # or a name such as cp1251
